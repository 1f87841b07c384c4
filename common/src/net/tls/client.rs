//! Implements the client side of TLS on established connections.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};

use super::files::OwnCertificate;
use super::in_use::{FileKind, Settings, TlsFiles};
use super::revocation::{Presented, Verifier};
use super::verifiers::Unrevoked;
use super::{TlsError, https, transport};
use crate::key_files::encode_pem;
use crate::net::Stream;
use crate::reloaded::File;

/// The paths of a client's TLS files. They are reread for each handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsClientConfig {
    /// Path of the PEM file with the CAs for server certificates. No other CA is trusted. The file may also hold
    /// revocation lists.
    pub ca: PathBuf,
    /// The client's own certificate and private key, for servers that request a client certificate.
    pub identity: Option<TlsIdentity>,
}

impl TlsClientConfig {
    /// Returns a blocking HTTP client that uses these files for `https://` URLs. Reads the files once.
    pub fn https_agent(&self, http: ureq::config::Config) -> Result<ureq::Agent, TlsError> {
        let mut files = vec![File::read(&self.ca)?];
        if let Some(TlsIdentity { certificate, key }) = &self.identity {
            files.extend([File::read(certificate)?, File::read(key)?]);
        }
        files[0].check_lists()?;
        Ok(https::agent(http, settings(&files, None)?.config))
    }

    /// Reads and validates the CA certificates and their revocation lists, and returns them as strict PEM.
    pub(crate) fn authorities_pem(&self) -> Result<Vec<u8>, TlsError> {
        let file = File::read(&self.ca)?;
        file.authorities()?;
        file.check_lists()?;
        let mut pem = certificates_pem(&file.certificates()?);
        for list in file.lists()? {
            pem.extend(encode_pem("X509 CRL", &list).into_bytes());
        }
        Ok(pem)
    }
}

impl TlsIdentity {
    /// Reads and checks the certificate chain and the key, and returns both as strict PEM.
    pub(crate) fn chain_and_key_pem(&self) -> Result<(Vec<u8>, Vec<u8>), TlsError> {
        let own = self.read()?;
        Ok((certificates_pem(&own.chain), own.key_pem().into()))
    }

    fn read(&self) -> Result<OwnCertificate, TlsError> {
        OwnCertificate::parse(&File::read(&self.certificate)?, &File::read(&self.key)?)
    }
}

fn certificates_pem(all: &[CertificateDer<'_>]) -> Vec<u8> {
    all.iter().flat_map(|der| encode_pem("CERTIFICATE", der).into_bytes()).collect()
}

/// Returns the path of the system's CA bundle. The `SSL_CERT_FILE` environment variable overrides it.
pub fn system_authorities() -> Option<PathBuf> {
    openssl_probe::probe().cert_file
}

/// The paths of a certificate and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsIdentity {
    /// Path of the PEM file with the certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// Path of the PEM file with the certificate's private key.
    pub key: PathBuf,
}

/// A TLS connector for established connections. All connections of a client share one.
pub struct TlsClient(pub(in crate::net) TlsFiles<ClientConfig>);

impl TlsClient {
    /// Loads the client's TLS files. Blocks on file IO.
    pub fn load(config: TlsClientConfig) -> Result<Self, TlsError> {
        Self::offering(config, None)
    }

    /// Loads the files like [`load`](Self::load), for connections that negotiate `protocol` through ALPN.
    pub(crate) fn offering(
        config: TlsClientConfig,
        protocol: Option<&'static [u8]>,
    ) -> Result<Self, TlsError> {
        let mut files = vec![(config.ca, FileKind::Authorities)];
        if let Some(TlsIdentity { certificate, key }) = config.identity {
            files.extend([(certificate, FileKind::Certificate), (key, FileKind::Key)]);
        }
        TlsFiles::load(files, move |files| settings(files, protocol)).map(Self)
    }

    /// Returns a connector like [`offering`](Self::offering), from PEM texts that never change. `identity` is a
    /// certificate and its key.
    pub(crate) fn from_pem(
        authorities: Vec<u8>,
        identity: Option<(Vec<u8>, Vec<u8>)>,
        protocol: Option<&'static [u8]>,
    ) -> Result<Self, TlsError> {
        let mut files = vec![File { path: "<authorities>".into(), bytes: authorities }];
        if let Some((certificate, key)) = identity {
            files.push(File { path: "<certificate>".into(), bytes: certificate });
            files.push(File { path: "<key>".into(), bytes: key });
        }
        TlsFiles::load(Vec::new(), move |_| settings(&files, protocol)).map(Self)
    }

    /// Performs the client side of the TLS handshake. `address` is `host:port`, and the server's certificate
    /// must be valid for that host. The caller must apply its own timeout. Dropping the future closes the
    /// connection.
    pub async fn connect(&self, stream: Stream, address: &str) -> io::Result<Stream> {
        let name = server_name(address)?;
        // The files are reread on this thread, because they are small and outgoing connections are rare.
        let Settings { config, verifier } = self.0.current();
        let Stream { reader, writer, peer } = stream;
        let tls = TlsConnector::from(config).connect(name.clone(), transport::join(reader, writer)).await?;
        let chain = tls.get_ref().1.peer_certificates().unwrap_or_default();
        let presented = Presented::new(chain, Some(name), verifier);
        let (reader, writer) = tokio::io::split(tls);
        Ok(self.0.guard(Stream { reader: Box::new(reader), writer: Box::new(writer), peer }, presented))
    }
}

/// Builds the client configuration from `files`: the server CAs, and optionally the client's certificate and
/// key, in that order.
fn settings(files: &[File], protocol: Option<&[u8]>) -> Result<Settings<ClientConfig>, TlsError> {
    let provider = transport::provider();
    let (authorities, refused) = files[0].authorities()?;
    let inner =
        WebPkiServerVerifier::builder_with_provider(authorities.into(), Arc::clone(&provider)).build()?;
    let verifier: Arc<dyn ServerCertVerifier> = Arc::new(Unrevoked { refused, inner });
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::clone(&verifier));
    let mut client = match files {
        [_, certificate, key] => {
            let own = OwnCertificate::parse(certificate, key)?;
            builder.with_client_auth_cert(own.chain, own.key)?
        }
        _ => builder.with_no_client_auth(),
    };
    client.alpn_protocols.extend(protocol.map(Vec::from));
    Ok(Settings { config: Arc::new(client), verifier: Some(Arc::new(Verifier::Servers(verifier))) })
}

/// Returns the host of `host:port` as a TLS server name. Brackets around an IPv6 address are removed.
pub(in crate::net) fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    ServerName::try_from(host.to_owned()).map_err(|error| {
        io::Error::new(io::ErrorKind::InvalidInput, format!("{host} is not a valid TLS server name: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use super::super::{Offer, TlsConfig, TlsServer};
    use super::*;
    use crate::net::{Network, TcpNetwork, quic};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// Sends five bytes from a client that trusts `ca` and expects the server name `host`, and returns what
    /// the server reads.
    async fn exchange(server: TlsConfig, ca: PathBuf, host: &str) -> io::Result<[u8; 5]> {
        let server = Arc::new(TlsServer::load(server).expect("usable"));
        let client = TlsClient::load(TlsClientConfig { ca, identity: None }).expect("usable");
        let listener = TcpNetwork.bind("127.0.0.1:0".parse().expect("an address")).await.expect("a port");
        let address = listener.local_addr().to_string();
        let accepting = async {
            let mut stream = server.accept(listener.accept().await?).await?;
            let mut bytes = [0; 5];
            stream.reader.read_exact(&mut bytes).await?;
            Ok::<_, io::Error>(bytes)
        };
        let connecting = async {
            let stream = TcpNetwork.connect(&address).await?;
            let mut stream = client.connect(stream, &format!("{host}:3181")).await?;
            stream.writer.write_all(b"hello").await?;
            stream.writer.flush().await?;
            Ok::<_, io::Error>(stream)
        };
        let (accepted, connected) = tokio::join!(accepting, connecting);
        connected?;
        accepted
    }

    #[tokio::test]
    async fn the_client_requires_a_trusted_certificate_for_the_host() {
        let dir = tempfile::tempdir().expect("a directory");
        let made = rcgen::generate_simple_self_signed(vec!["bookie".into()]).expect("a certificate");
        let other = rcgen::generate_simple_self_signed(vec!["bookie".into()]).expect("a certificate");
        let path = |name: &str| dir.path().join(name);
        std::fs::write(path("cert.pem"), made.cert.pem()).expect("written");
        std::fs::write(path("key.pem"), made.signing_key.serialize_pem()).expect("written");
        std::fs::write(path("other.pem"), other.cert.pem()).expect("written");
        let server = TlsConfig { certificate: path("cert.pem"), key: path("key.pem"), client_ca: None };
        let bytes = exchange(server.clone(), path("cert.pem"), "bookie").await.expect("trusted");
        assert_eq!(&bytes, b"hello");
        exchange(server.clone(), path("other.pem"), "bookie").await.expect_err("another authority");
        exchange(server, path("cert.pem"), "another").await.expect_err("another host");
    }

    /// Writes a server's files and `ca.pem` to a folder. Returns the text of `ca.pem` that revokes the server.
    fn issue_server(dir: &std::path::Path) -> (TlsConfig, String) {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let authority =
            rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap()).unwrap();
        let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, "server");
        params.serial_number = Some(7.into());
        let key = rcgen::KeyPair::generate().unwrap();
        let server =
            TlsConfig { certificate: dir.join("cert.pem"), key: dir.join("key.pem"), client_ca: None };
        std::fs::write(&server.certificate, params.signed_by(&key, &authority).unwrap().pem()).unwrap();
        std::fs::write(&server.key, key.serialize_pem()).unwrap();
        std::fs::write(dir.join("ca.pem"), authority.pem()).unwrap();
        let revoked = rcgen::RevokedCertParams {
            serial_number: 7.into(),
            revocation_time: rcgen::date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = rcgen::CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2020, 1, 1),
            next_update: rcgen::date_time_ymd(2020, 2, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        (server, authority.pem() + &list.signed_by(&authority).unwrap().pem().unwrap())
    }

    #[tokio::test]
    async fn an_open_quic_link_ends_when_its_server_is_revoked() {
        let dir = tempfile::tempdir().unwrap();
        let (server, with_list) = issue_server(dir.path());
        let offer = Offer { protocol: Some(quic::PROTOCOL), ..Offer::default() };
        let server = Arc::new(TlsServer::offering(server, offer).unwrap());
        let address = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let listener = quic::Listener::bind(address, server).await.unwrap();
        let ca = dir.path().join("ca.pem");
        let client = TlsClient::load(TlsClientConfig { ca: ca.clone(), identity: None }).unwrap();
        let (_accepted, mut stream) =
            tokio::join!(async { listener.accept().await.unwrap().handshake().await.unwrap() }, async {
                quic::Dialled::connect_link(&address.to_string(), &client)
                    .await
                    .unwrap()
                    .open()
                    .await
                    .unwrap()
            },);
        std::fs::write(ca, with_list).unwrap();
        let ended = tokio::time::timeout(std::time::Duration::from_secs(60), stream.reader.read_u8()).await;
        let error = ended.expect("the link stays open").unwrap_err();
        assert!(error.to_string().contains("not trusted any more"), "{error}");
    }

    #[test]
    fn the_server_name_is_the_host_without_the_port() {
        for (address, host) in
            [("bookie-0.example:3181", "bookie-0.example"), ("[::1]:3181", "::1"), ("10.0.0.1:1", "10.0.0.1")]
        {
            assert_eq!(server_name(address).expect(address).to_str(), host);
        }
        assert!(server_name("not a name:1").is_err());
    }
}
