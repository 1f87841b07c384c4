//! Describes an incoming connection: the peer's address, encryption, certificate and authentication state.

use std::time::Duration;

use tokio_rustls::rustls::pki_types::CertificateDer;

use super::tls::{Certificate, Naming};
use crate::shutdown::Signal;

/// Timeout for a peer to complete both its handshake and its authentication.
pub const ADMISSION_TIME: Duration = Duration::from_secs(10);

/// The transport-level properties of an incoming connection. Clones share the `admitted` signal.
#[derive(Clone, Default)]
pub struct Link {
    /// The peer's address.
    pub peer: String,
    /// Whether the connection uses TLS or QUIC.
    pub is_encrypted: bool,
    /// The peer's verified client certificate, if it sent one.
    pub certificate: Option<Certificate>,
    /// The signal that is triggered once the peer is authenticated, which lifts the limits for
    /// unauthenticated clients.
    pub admitted: Signal,
}

impl Link {
    /// Describes an unencrypted connection from `peer`.
    pub fn plain(peer: &str) -> Self {
        Self { peer: peer.to_owned(), ..Self::default() }
    }

    pub(super) fn encrypted(peer: &str, verified: &[CertificateDer<'_>], naming: Naming) -> Self {
        let certificate = verified.first().and_then(|der| Certificate::parse(der, naming));
        Self { is_encrypted: true, certificate, ..Self::plain(peer) }
    }

    /// Resolves at the deadline if the peer has not authenticated by then. Otherwise never resolves.
    pub async fn overdue(&self, deadline: impl Future<Output = ()>) {
        deadline.await;
        if self.admitted.is_triggered() {
            std::future::pending().await
        }
    }
}
