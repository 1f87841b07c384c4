//! Upgrades established connections to TLS, for servers and clients. Certificates are read from files.
//!
//! A failed handshake never falls back to plain text.

mod certificate;
mod client;
mod files;
mod https;
mod in_use;
mod names;
mod revocation;
mod revocation_lists;
mod subject;
mod transport;
mod verifiers;

pub use certificate::{Certificate, Naming};
pub(super) use client::server_name;
pub use client::{TlsClient, TlsClientConfig, TlsIdentity, system_authorities};
pub(crate) use in_use::{FileKind, certificates_in_use};
pub(super) use revocation::{Presented, Watched};
pub use subject::Subject;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem;
use tokio_rustls::rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use tokio_rustls::rustls::{self, ServerConfig};

use self::files::OwnCertificate;
use self::in_use::{Settings, TlsFiles};
use self::revocation::Verifier;
use self::verifiers::Unrevoked;
use super::{Link, Stream};
use crate::reloaded::File;

/// The paths of a server's TLS files. They are reread for each handshake, so replacing one needs no restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsConfig {
    /// Path of the PEM file with the server's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// Path of the PEM file with the certificate's private key.
    pub key: PathBuf,
    /// Path of the PEM file with the CAs for client certificates. If set, clients without a certificate from
    /// one of these CAs are rejected. The file may also hold revocation lists.
    pub client_ca: Option<PathBuf>,
}

/// An error from loading TLS certificates or keys.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read, or holds an unusable key or certificate ([`io::ErrorKind::InvalidData`]).
    #[error("cannot {} the TLS file {}: {source}", failed_action(source), path.display())]
    Read {
        /// Path of the unreadable or invalid key or certificate file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file does not contain the expected PEM item.
    #[error("{} holds no {what} in PEM format ({source})", path.display())]
    Pem {
        /// The path of the file.
        path: PathBuf,
        /// The kind of item that was expected, such as "certificate".
        what: &'static str,
        /// The error from the PEM parser.
        source: pem::Error,
    },
    /// The certificate does not match the private key, or one of them is of an unsupported type.
    #[error(
        "the TLS certificate cannot be used: {0}; check that it belongs to the key and comes first in its file"
    )]
    Certificate(#[from] rustls::Error),
    /// No client certificate verifier can be built from the configured CAs.
    #[error("the CA certificates in --tls-client-ca cannot be used: {0}")]
    ClientCa(#[from] VerifierBuilderError),
}

fn failed_action(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::InvalidData { "use" } else { "read" }
}

/// The TLS options that differ between the ports of a server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Offer {
    /// Whether clients without a certificate are accepted even though client CAs are configured. Such clients
    /// authenticate by another method later.
    pub optional_certificates: bool,
    /// The application protocol to negotiate through ALPN.
    pub protocol: Option<&'static [u8]>,
}

/// A TLS acceptor for established connections. All connections of a server port share one.
pub struct TlsServer {
    pub(super) files: TlsFiles<ServerConfig>,
    pub(super) naming: Naming,
}

impl TlsServer {
    /// Loads the TLS files with the default options. Blocks on file IO.
    pub fn load(config: TlsConfig) -> Result<Self, TlsError> {
        Self::offering(config, Offer::default())
    }

    /// Loads the TLS files like [`load`](Self::load), with port-specific options.
    pub fn offering(config: TlsConfig, offer: Offer) -> Result<Self, TlsError> {
        let TlsConfig { certificate, key, client_ca } = config;
        let mut files = vec![(certificate, FileKind::Certificate), (key, FileKind::Key)];
        if let Some(client_ca) = client_ca {
            files.push((client_ca, FileKind::Authorities));
        }
        let files = TlsFiles::load(files, move |files| settings(files, offer))?;
        Ok(Self { files, naming: Naming::CommonName })
    }

    pub fn with_naming(self, naming: Naming) -> Self {
        Self { naming, ..self }
    }

    /// Returns an acceptor with a new, self-signed certificate. It encrypts, but does not prove the server's identity.
    pub fn self_signed(offer: Offer) -> io::Result<Self> {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).map_err(io::Error::other)?;
        let files = [made.cert.pem(), made.signing_key.serialize_pem()]
            .map(|pem| File { path: PathBuf::new(), bytes: pem.into_bytes() });
        let files = TlsFiles::load(Vec::new(), move |_| settings(&files, offer)).map_err(io::Error::other)?;
        Ok(Self { files, naming: Naming::CommonName })
    }

    /// Performs the server side of the TLS handshake. The caller must apply its own timeout. Dropping the
    /// future closes the connection.
    pub async fn accept(self: &Arc<Self>, stream: Stream) -> io::Result<Stream> {
        Ok(self.accept_link(stream).await?.0)
    }

    /// Performs the handshake like [`accept`](Self::accept), and also returns a [`Link`] with the peer's
    /// verified certificate.
    pub async fn accept_link(self: &Arc<Self>, stream: Stream) -> io::Result<(Stream, Link)> {
        let Stream { reader, writer, peer } = stream;
        let Settings { config, verifier } = self.current().await?;
        let tls = TlsAcceptor::from(config).accept(transport::join(reader, writer)).await?;
        let chain = tls.get_ref().1.peer_certificates().unwrap_or_default();
        let link = Link::encrypted(&peer, chain, self.naming);
        let presented = Presented::new(chain, None, verifier);
        let (reader, writer) = tokio::io::split(tls);
        let stream = Stream { reader: Box::new(reader), writer: Box::new(writer), peer };
        Ok((self.files.guard(stream, presented), link))
    }

    pub(super) async fn current(self: &Arc<Self>) -> io::Result<Settings<ServerConfig>> {
        let this = self.clone();
        // If the reload panics, the panic hook has already reported it.
        tokio::task::spawn_blocking(move || this.files.current()).await.map_err(io::Error::other)
    }
}

/// Builds the server configuration from `files`: the certificate, the key, and optionally the client CAs, in
/// that order.
fn settings(files: &[File], offer: Offer) -> Result<Settings<ServerConfig>, TlsError> {
    let provider = transport::provider();
    let versions =
        ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let mut clients = None;
    let server = match files.get(2) {
        None => versions.with_no_client_auth(),
        Some(client_ca) => {
            let (authorities, refused) = client_ca.authorities()?;
            let mut verifier = WebPkiClientVerifier::builder_with_provider(authorities.into(), provider);
            if offer.optional_certificates {
                verifier = verifier.allow_unauthenticated();
            }
            let verifier = Arc::new(Unrevoked { refused, inner: verifier.build()? });
            clients = Some(Arc::new(Verifier::Clients(verifier.clone())));
            versions.with_client_cert_verifier(verifier)
        }
    };
    let own = OwnCertificate::parse(&files[0], &files[1])?;
    let mut server = server.with_single_cert(own.chain, own.key)?;
    server.alpn_protocols.extend(offer.protocol.map(Vec::from));
    Ok(Settings { config: Arc::new(server), verifier: clients })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn written(dir: &Path, key: Option<&str>) -> TlsConfig {
        let made = rcgen::generate_simple_self_signed(vec!["localhost".into()]).expect("a certificate");
        let config =
            TlsConfig { certificate: dir.join("cert.pem"), key: dir.join("key.pem"), client_ca: None };
        std::fs::write(&config.certificate, made.cert.pem()).expect("written");
        let key = key.map_or_else(|| made.signing_key.serialize_pem(), str::to_owned);
        std::fs::write(&config.key, key).expect("written");
        config
    }

    #[test]
    fn unusable_files_are_rejected_with_the_reason() {
        let dir = tempfile::tempdir().expect("a directory");
        let config = written(dir.path(), None);
        let text = |config: &TlsConfig| TlsServer::load(config.clone()).err().expect("unusable").to_string();
        let missing = TlsConfig { key: dir.path().join("none"), ..config.clone() };
        assert!(text(&missing).contains("cannot read the TLS file"));
        let swapped = TlsConfig { certificate: config.key.clone(), ..config.clone() };
        assert!(text(&swapped).contains("no certificate"));
        let authority = TlsConfig { client_ca: Some(config.key.clone()), ..config.clone() };
        assert!(text(&authority).contains("no certificate"));
        let other = rcgen::generate_simple_self_signed(vec!["other".into()]).expect("a certificate");
        std::fs::write(&config.key, other.signing_key.serialize_pem()).expect("written");
        assert!(text(&config).contains("belongs to the key"));
    }

    #[test]
    fn files_replaced_one_at_a_time_apply_once_they_match() {
        let dir = tempfile::tempdir().expect("a directory");
        let config = written(dir.path(), None);
        let server = TlsServer::load(config.clone()).expect("usable");
        let first = server.files.current().config;
        let key = std::fs::read_to_string(&config.key).expect("read");
        written(dir.path(), Some(&key));
        assert!(Arc::ptr_eq(&server.files.current().config, &first));
        written(dir.path(), None);
        assert!(!Arc::ptr_eq(&server.files.current().config, &first));
    }
}
