//! Upgrades established connections to TLS, for servers and clients. Certificates are read from files.
//!
//! Never falls back to plain text.

mod certificate;
mod client;
mod files;

pub use certificate::Certificate;
pub(super) use client::server_name;
pub use client::{TlsClient, TlsClientConfig, TlsIdentity, system_authorities};

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem;
use tokio_rustls::rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use tokio_rustls::rustls::{self, ServerConfig};

use self::files::OwnCertificate;
use super::{Link, Stream};
use crate::reloaded::{File, FromFiles};

/// A server's TLS files. They are read for each handshake, so that replaced ones need no restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsConfig {
    /// PEM file with the server's certificate and those between it and its authority.
    pub certificate: PathBuf,
    /// PEM file with the certificate's private key.
    pub key: PathBuf,
    /// PEM file with authorities of clients' certificates. Set: a client without a certificate of theirs is refused.
    pub client_ca: Option<PathBuf>,
}

/// The files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The file cannot be read, or holds a key that cannot work ([`io::ErrorKind::InvalidData`]).
    #[error("cannot {} the TLS file {}: {source}", failed_action(source), path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
    /// Not what it should be.
    #[error("{} holds no {what} in PEM form ({source})", path.display())]
    Pem {
        /// The file.
        path: PathBuf,
        /// What it should hold.
        what: &'static str,
        /// Why not.
        source: pem::Error,
    },
    /// Certificate and key do not go together, or are of a kind that is not supported.
    #[error(
        "the TLS certificate cannot be used: {0}; check that it belongs to the key and comes first in its file"
    )]
    Certificate(#[from] rustls::Error),
    /// The authorities make no sense.
    #[error("the TLS authorities of clients cannot be used: {0}")]
    ClientCa(#[from] VerifierBuilderError),
}

fn failed_action(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::InvalidData { "use" } else { "read" }
}

/// What differs between the ports of a server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Offer {
    /// Clients without a certificate are taken although there are authorities for them: they prove themselves later.
    pub optional_certificates: bool,
    /// The protocol to agree on (ALPN).
    pub protocol: Option<&'static [u8]>,
}

/// Upgrades connections. Shared by all connections of a server.
pub struct TlsServer(FromFiles<Arc<ServerConfig>, TlsError>);

impl TlsServer {
    /// Reads the files; an error tells what to correct. Blocks for as long as the file system does.
    pub fn load(config: TlsConfig) -> Result<Self, TlsError> {
        Self::offering(config, Offer::default())
    }

    /// The same for a port that offers something else than the default.
    pub fn offering(config: TlsConfig, offer: Offer) -> Result<Self, TlsError> {
        let TlsConfig { certificate, key, client_ca } = config;
        let paths = [certificate, key].into_iter().chain(client_ca).collect();
        Ok(Self(FromFiles::load(paths, move |files| settings(files, offer))?))
    }

    /// Does the handshake as the server, on a connection whose peer begins it now. No timeout of its own; dropping it
    /// closes the connection.
    pub async fn accept(self: &Arc<Self>, stream: Stream) -> io::Result<Stream> {
        Ok(self.accept_link(stream).await?.0)
    }

    /// The same, with what the handshake has shown of the peer.
    pub async fn accept_link(self: &Arc<Self>, stream: Stream) -> io::Result<(Stream, Link)> {
        let Stream { reader, writer, peer } = stream;
        let tls = TlsAcceptor::from(self.current().await?).accept(tokio::io::join(reader, writer)).await?;
        let link = Link::encrypted(&peer, tls.get_ref().1.peer_certificates().unwrap_or_default());
        let (reader, writer) = tokio::io::split(tls);
        Ok((Stream { reader: Box::new(reader), writer: Box::new(writer), peer }, link))
    }

    pub(super) async fn current(self: &Arc<Self>) -> io::Result<Arc<ServerConfig>> {
        let this = self.clone();
        // A panic in there has been reported by the panic hook.
        tokio::task::spawn_blocking(move || this.0.current()).await.map_err(io::Error::other)
    }
}

/// Of the server's certificate and key, and of the authorities of clients if there are any.
fn settings(files: &[File], offer: Offer) -> Result<Arc<ServerConfig>, TlsError> {
    let provider = Arc::new(ring::default_provider());
    let versions =
        ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let server = match files.get(2) {
        None => versions.with_no_client_auth(),
        Some(client_ca) => {
            let authorities = Arc::new(client_ca.authorities()?);
            let mut verifier = WebPkiClientVerifier::builder_with_provider(authorities, provider);
            if offer.optional_certificates {
                verifier = verifier.allow_unauthenticated();
            }
            versions.with_client_cert_verifier(verifier.build()?)
        }
    };
    let own = OwnCertificate::parse(&files[0], &files[1])?;
    let mut server = server.with_single_cert(own.chain, own.key)?;
    server.alpn_protocols.extend(offer.protocol.map(Vec::from));
    Ok(Arc::new(server))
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
    fn files_that_cannot_be_used_say_why() {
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
    fn files_replaced_one_after_the_other_count_once_they_fit() {
        let dir = tempfile::tempdir().expect("a directory");
        let config = written(dir.path(), None);
        let server = TlsServer::load(config.clone()).expect("usable");
        let used = |server: &TlsServer| server.0.made.lock().0[0].bytes.clone();
        let first = used(&server);
        let key = std::fs::read_to_string(&config.key).expect("read");
        let second = written(dir.path(), Some(&key));
        server.0.current();
        assert_eq!(used(&server), first);
        written(dir.path(), None);
        server.0.current();
        assert_eq!(used(&server), std::fs::read(&second.certificate).expect("read"));
        assert_ne!(used(&server), first);
    }
}
