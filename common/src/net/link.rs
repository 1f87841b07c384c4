//! What a server knows of a connection before its peer has said anything.

use std::time::Duration;

use tokio_rustls::rustls::pki_types::CertificateDer;

use super::tls::Certificate;
use crate::shutdown::Signal;

/// How long a peer has for its handshake and its credentials together.
pub const ADMISSION_TIME: Duration = Duration::from_secs(10);

/// See the module. Clones are admitted together.
#[derive(Clone, Default)]
pub struct Link {
    /// The peer's address.
    pub peer: String,
    /// TLS or QUIC.
    pub is_encrypted: bool,
    /// The peer's, verified.
    pub certificate: Option<Certificate>,
    /// Given when the peer's credentials were accepted: the limits for strangers end.
    pub admitted: Signal,
}

impl Link {
    /// A connection without TLS.
    pub fn plain(peer: &str) -> Self {
        Self { peer: peer.to_owned(), ..Self::default() }
    }

    pub(super) fn encrypted(peer: &str, verified: &[CertificateDer<'_>]) -> Self {
        let certificate = verified.first().and_then(|der| Certificate::parse(der));
        Self { is_encrypted: true, certificate, ..Self::plain(peer) }
    }

    /// Resolves at the deadline if the peer was not admitted by then; otherwise never.
    pub async fn overdue(&self, deadline: impl Future<Output = ()>) {
        deadline.await;
        if self.admitted.is_given() {
            std::future::pending().await
        }
    }
}
