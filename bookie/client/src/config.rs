//! Defines the ledger client's configuration.

use crate::placement::PlacementPolicy;
use crate::protocol::slow_bookies::SlowConfig;
use magnetar_common::net::tls::TlsClientConfig;
use std::time::Duration;

/// The configuration of a [`Client`](crate::Client).
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// The policy for choosing the bookies of a ledger.
    pub placement: PlacementPolicy,
    /// Maximum time that [`Client::create`](crate::Client::create) waits for enough bookies to register. The
    /// default of 5 s allows brokers and bookies to start at the same time.
    pub registration_wait: Duration,
    /// Maximum unacknowledged payload bytes per ledger. Further appends are rejected until some entries are
    /// acknowledged. The default of 64 MiB is far more than a healthy ensemble has in flight, so a caller
    /// with a smaller limit of its own never reaches it.
    pub ledger_bytes_max: usize,
    /// Maximum bytes by which one bookie may lag behind the ack quorum, summed over the ledgers that share a
    /// connection. A client has one connection to a bookie for every two worker threads. Beyond this
    /// limit, adds to that bookie fail and the ledgers replace it. This bounds the memory that an
    /// unresponsive bookie can hold. Default 64 MiB.
    pub lag_bytes_max: usize,
    /// The thresholds for detecting and quarantining slow bookies.
    pub slow: SlowConfig,
    /// The TLS settings for connections to bookies. If set, the client does not use a bookie that does not
    /// support TLS. Default: no TLS.
    pub tls: Option<TlsClientConfig>,
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            placement: PlacementPolicy::default(),
            registration_wait: Duration::from_secs(5),
            ledger_bytes_max: 64 << 20,
            lag_bytes_max: 64 << 20,
            slow: SlowConfig::default(),
            tls: None,
        }
    }
}
