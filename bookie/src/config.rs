//! Defines and validates the configuration of a bookie.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use magnetar_common::identity::AuthConfig;
use magnetar_common::memory::{self, fitting};
use magnetar_common::net::AllowedHosts;
use magnetar_common::net::tls::TlsConfig;
use magnetar_common::pools::PoolName;
use magnetar_common::sizes::{FRAME_BYTES_MAX, ORDINARY_FRAME_BYTES_MAX};
use magnetar_proto_bookkeeper::BookieId;

use crate::journal::JournalDevice;

/// The memory limit divided by this number is the default maximum frame size. An entry is in memory up to three times: as
/// it was received, in the journal's buffer, and as it is read.
const FRAME_MEMORY_DIVISOR: u64 = 4;

/// Maximum size of the write cache.
const WRITE_CACHE_BYTES_MAX: usize = 1 << 30;

/// The write cache is at most the capacity divided by this number, unless that is below its minimum size.
const WRITE_CACHE_CAPACITY_DIVISOR: u64 = 8;

/// Minimum capacity. A smaller value is probably a size without its unit.
const CAPACITY_BYTES_MIN: u64 = 1 << 20;

/// Minimum size of a journal segment.
const SEGMENT_BYTES_MIN: u64 = 1 << 16;

/// The configuration of one bookie. The directories have no default; [`Config::new`] provides defaults for
/// the other fields.
#[derive(Clone, Debug)]
pub struct Config {
    /// The id that identifies this bookie in ledger metadata. The id never changes. If `None`, the bookie
    /// uses the id stored in its data directories or, on the first start, its advertised address.
    pub bookie_id: Option<BookieId>,
    /// The journal directory. Put it on the fastest disk, and on a dedicated disk if possible.
    pub journal_dir: PathBuf,
    /// Further journal directories, each with its own shard of the ledgers. Their number and order must stay those of the
    /// first start.
    pub extra_journal_dirs: Vec<PathBuf>,
    /// Whether the bookie registers again when its registration is removed or replaced. Default true. Tests turn it off to
    /// hide a bookie, or to put a proxy before it.
    pub restores_registration: bool,
    /// The directories for entry logs. Each also holds a copy of the checkpoint. Their order must not change
    /// between starts.
    pub ledger_dirs: Vec<PathBuf>,
    /// The address to listen on. Port 0 selects any free port.
    pub bind: SocketAddr,
    /// The `host[:port]` advertised to clients. If `None`, the bound address is advertised. If the port is
    /// omitted, the bound port is used.
    pub advertise: Option<String>,
    /// The bookie's location, as `/rack` or `/region/rack`, used to spread replicas across racks. A rack that
    /// an operator has set in the metadata store takes precedence. Default `None` (unknown location).
    pub rack: Option<String>,
    /// The pool whose tenants this bookie stores.
    pub pool: PoolName,
    /// Size of the write cache, which holds entries that are not yet in an entry log. A larger cache produces
    /// larger, better sorted entry logs, but makes journal replay longer. Default 64 MiB, or less on a
    /// machine with under 2 GiB of memory. Must be at least 4 MiB and four times `frame_bytes_max`, of which
    /// 5 MiB + 64 KiB count at most. Must be at most 1 GiB. A larger entry counts as half of the cache at most.
    pub write_cache_bytes: usize,
    /// Size of the read cache, which serves sequential readers. Up to half of it is used for read-ahead. Each
    /// sequential reader uses up to 4 MiB, so a larger cache serves more readers at full disk bandwidth. With
    /// 0, every read goes to the page cache or the disk. Default 64 MiB, or less on a machine with under 2
    /// GiB of memory.
    pub read_cache_bytes: usize,
    /// Number of journal bytes written since the last checkpoint that triggers a new checkpoint. Default 256
    /// MiB.
    pub journal_bytes: u64,
    /// Size of a journal segment file. Default 64 MiB.
    pub segment_bytes: u64,
    /// The I/O method for journal writes. Default [`JournalDevice::Auto`], which selects the best method that
    /// the journal's disk supports.
    pub journal_device: JournalDevice,
    /// Whether to acknowledge entries without syncing the journal. A power failure then loses acknowledged
    /// entries, so use this only for benchmarks. Default false.
    pub journal_unsafe_no_sync: bool,
    /// Maximum size of a frame accepted from a client, which also limits the entry size. The bookie
    /// announces it to brokers. The default fits a message of 128 MiB with all its headers, which is also the highest
    /// limit, or is a quarter of the memory if that is less.
    pub frame_bytes_max: usize,
    /// Memory budget, shared by all connections, for large frames being received and responses being sent.
    /// Connections wait while the budget is exhausted. Default 256 MiB, or less on a machine with under 2 GiB
    /// of memory. Must be at least four times `frame_bytes_max`, of which 5 MiB + 64 KiB count at most. Larger frames
    /// are received within a further budget of `frame_bytes_max`.
    ///
    /// Each connection also uses up to 128 KiB outside this budget. Adds that wait for the disk are limited
    /// by `write_cache_bytes`.
    pub in_flight_bytes_max: usize,
    /// Maximum number of concurrent connections. Further connections are closed immediately. Default 10,000.
    pub connections_max: usize,
    /// Certificate files for upgrading a connection to TLS when the client requests it. The bookie's
    /// registration advertises TLS support. Default `None`, which rejects such requests.
    pub tls: Option<TlsConfig>,
    /// Whether requests are accepted only over TLS. A connection that does not start with a TLS upgrade is
    /// closed. Requires `tls`. Default false.
    pub tls_required: bool,
    /// Authentication settings. If set, only superusers are served: the main port requires a client
    /// certificate, and the control ports accept any authentication method. Requires `tls` with a client CA.
    /// Default `None`, which serves all clients.
    pub auth: Option<AuthConfig>,
    /// Host names that the HTTP port accepts without `auth`, beside IP addresses, `localhost` and `advertise`. Default
    /// none.
    pub allowed_hosts: AllowedHosts,
    /// Maximum size of the entry logs and the write cache together, for a bookie that shares its ledger disks. The bookie
    /// reports this as the size of its disks, and treats it like that size for its reserve, its journal segments and its
    /// checkpoints. A small capacity also reduces the write cache. At least 1 MiB. Default `None` (the whole disks).
    pub capacity_bytes: Option<u64>,
    /// Free disk space below which the bookie becomes read-only. The remaining space is reserved for flushing
    /// accepted entries, for compaction and for checkpoints. The bookie becomes writable again when free
    /// space is 25 % above this threshold. Default 512 MiB; capped at a tenth of the disk size.
    pub free_bytes_min: u64,
    /// Interval between checks of the free disk space and of the presence of the data directories. Default
    /// 500 ms.
    pub space_interval: Duration,
    /// Interval between scans for deleted ledgers that the metadata store's watch did not report. Default 15
    /// min.
    pub gc_interval: Duration,
    /// Delay between the two metadata store reads that must both find a ledger absent before its data is
    /// dropped. Reclaiming the space is delayed by the same time. Default 30 s.
    pub gc_grace: Duration,
    /// Compaction threshold: an entry log is rewritten when its share of live bytes falls below this ratio. A
    /// higher ratio saves space and causes more writes. Default 0.8; at most 1.
    pub compaction_live_ratio: f64,
    /// Maximum number of bytes that compaction copies per second. The limit also applies to merging entry
    /// logs that are small relative to `write_cache_bytes`. With 0, entry logs are never rewritten and are
    /// removed only when they have no live entries. Default 64 MiB.
    pub compaction_bytes_per_second: u64,
    /// Interval between the sweeps that merge the short runs of quiet ledgers. Ledgers that are deleted sooner are never
    /// copied. Default 1 h. Only tests change it.
    pub merge_interval: Duration,
    /// Maximum number of bytes per second that scrubbing reads in the background to find damaged entries.
    /// Scrubbing begins five minutes after startup and reads each entry at most once a day. 0 disables
    /// scrubbing. Default 4 MiB.
    pub scrub_bytes_per_second: u64,
    /// Time for which the bookie's registration stays in the metadata store after the bookie crashes or
    /// becomes unreachable. Default 30 s.
    pub lease_ttl: Duration,
    /// The address on which `/metrics` and the bookie's state are served over HTTP. Port 0 selects any free
    /// port. Default `None` (disabled).
    pub http: Option<SocketAddr>,
    /// The address of the gRPC control service. Port 0 selects any free port. Default `None` (disabled).
    pub grpc: Option<SocketAddr>,
}

impl Config {
    /// Returns the journal directory of each shard.
    pub fn journal_dirs(&self) -> Vec<PathBuf> {
        std::iter::once(&self.journal_dir).chain(&self.extra_journal_dirs).cloned().collect()
    }

    /// Returns the default configuration for these directories. The bookie listens on any free port of the
    /// loopback address.
    pub fn new(journal_dir: PathBuf, ledger_dirs: Vec<PathBuf>) -> Self {
        Config {
            bookie_id: None,
            journal_dir,
            extra_journal_dirs: Vec::new(),
            restores_registration: true,
            ledger_dirs,
            bind: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            advertise: None,
            rack: None,
            pool: PoolName::default(),
            write_cache_bytes: fitting(64 << 20).max(4 * ORDINARY_FRAME_BYTES_MAX),
            read_cache_bytes: fitting(64 << 20),
            journal_bytes: 256 << 20,
            segment_bytes: 64 << 20,
            journal_device: JournalDevice::Auto,
            journal_unsafe_no_sync: false,
            frame_bytes_max: usize::try_from(memory::limit() / FRAME_MEMORY_DIVISOR)
                .unwrap_or(usize::MAX)
                .clamp(ORDINARY_FRAME_BYTES_MAX, FRAME_BYTES_MAX),
            in_flight_bytes_max: fitting(256 << 20).max(4 * ORDINARY_FRAME_BYTES_MAX),
            connections_max: 10_000,
            tls: None,
            tls_required: false,
            auth: None,
            allowed_hosts: AllowedHosts::default(),
            capacity_bytes: None,
            free_bytes_min: 512 << 20,
            space_interval: Duration::from_millis(500),
            gc_interval: Duration::from_secs(15 * 60),
            gc_grace: Duration::from_secs(30),
            compaction_live_ratio: 0.8,
            compaction_bytes_per_second: 64 << 20,
            merge_interval: Duration::from_secs(3600),
            scrub_bytes_per_second: 4 << 20,
            lease_ttl: Duration::from_secs(30),
            http: None,
            grpc: None,
        }
    }

    /// One half of a write cache must hold a batch (up to 1 MiB plus one frame) while the other half is being flushed.
    pub(crate) fn write_cache_bytes_min(&self) -> usize {
        4 * self.frame_bytes_max.clamp(1 << 20, ORDINARY_FRAME_BYTES_MAX)
    }

    /// Returns the size of the write cache, reduced to fit a small capacity.
    pub(crate) fn fitted_write_cache_bytes(&self) -> usize {
        let Some(capacity) = self.capacity_bytes else { return self.write_cache_bytes };
        let bytes_max = usize::try_from(capacity / WRITE_CACHE_CAPACITY_DIVISOR).unwrap_or(usize::MAX);
        self.write_cache_bytes.min(bytes_max).max(self.write_cache_bytes_min())
    }

    /// Returns the size of the largest frame that the bookie accepts.
    pub(crate) fn accepted_frame_bytes(&self) -> usize {
        self.frame_bytes_max.min(FRAME_BYTES_MAX)
    }

    /// Checks that the settings are within their limits and consistent with each other.
    pub(crate) fn check(&self) -> Result<(), InvalidConfig> {
        if self.ledger_dirs.is_empty() {
            return Err(InvalidConfig::NoLedgerDir);
        }
        let min = self.write_cache_bytes_min();
        if !(min..=WRITE_CACHE_BYTES_MAX).contains(&self.write_cache_bytes) {
            return Err(InvalidConfig::WriteCacheSize { min });
        }
        let min = 4 * self.frame_bytes_max.min(ORDINARY_FRAME_BYTES_MAX);
        if self.in_flight_bytes_max < min {
            return Err(InvalidConfig::InFlightBudget { min });
        }
        if self.connections_max == 0 {
            return Err(InvalidConfig::NoConnections);
        }
        let verifies_clients = self.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some());
        if self.auth.as_ref().is_some_and(|auth| !(auth.certificates && verifies_clients)) {
            return Err(InvalidConfig::AuthWithoutCertificates);
        }
        if self.tls_required && self.tls.is_none() {
            return Err(InvalidConfig::TlsWithoutCertificate);
        }
        if !(0.0..=1.0).contains(&self.compaction_live_ratio) {
            return Err(InvalidConfig::CompactionRatio);
        }
        if self.segment_bytes < SEGMENT_BYTES_MIN {
            return Err(InvalidConfig::SegmentSize);
        }
        if self.capacity_bytes.is_some_and(|bytes| bytes < CAPACITY_BYTES_MIN) {
            return Err(InvalidConfig::Capacity);
        }
        Ok(())
    }
}

/// A setting that is out of range or that conflicts with another setting.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidConfig {
    #[error("at least one ledger directory is needed; see --ledger-dir")]
    NoLedgerDir,
    #[error("write_cache_bytes must be between {min} and {WRITE_CACHE_BYTES_MAX}; see --write-cache")]
    WriteCacheSize { min: usize },
    #[error("in_flight_bytes_max must be at least {min}")]
    InFlightBudget { min: usize },
    #[error("connections_max must be at least 1")]
    NoConnections,
    #[error("brokers authenticate to a bookie with client certificates, so authentication needs --auth-tls")]
    AuthWithoutCertificates,
    #[error("tls_required needs a TLS certificate and key; see --tls-cert and --tls-key")]
    TlsWithoutCertificate,
    #[error("compaction_live_ratio must be between 0 and 1; see --compaction-live-ratio")]
    CompactionRatio,
    #[error("segment_bytes must be at least {SEGMENT_BYTES_MIN}; see --journal-segment")]
    SegmentSize,
    #[error("capacity_bytes must be at least {CAPACITY_BYTES_MIN}; see --capacity")]
    Capacity,
}
