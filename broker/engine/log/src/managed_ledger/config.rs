//! Defines the settings of a managed ledger and the components that it depends on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::random::SharedRandom;
use magnetar_ledger::placement::Isolation;
use magnetar_ledger::{Client, LedgerOptions};
use parking_lot::Mutex;

use crate::cursor::ChainLimits;
use crate::failing_jobs::FailingJobs;

/// The components that a managed ledger and its cursors depend on.
#[derive(Clone)]
pub struct MlEnv {
    /// The client that creates, reads and deletes ledgers.
    pub ledgers: Client,
    /// The metadata store that holds the records of managed ledgers and cursors.
    pub metadata: SharedMetadata,
    /// The clock for timeouts, ledger ages and retention.
    pub clock: SharedClock,
    /// The source of the random numbers that distinguish the successive owners of a managed ledger.
    pub random: SharedRandom,
    /// The broker's failing background jobs.
    pub failing_jobs: Arc<FailingJobs>,
}

/// The retention policy for consumed entries. A consumed ledger is deleted when it exceeds either limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// Time for which a ledger is retained after it was closed. `None` means no time limit.
    pub time: Option<Duration>,
    /// Number of most recent bytes to retain. `None` means no size limit.
    pub size_bytes: Option<u64>,
}

impl Retention {
    /// No retention: consumed ledgers are deleted at once. This is Pulsar's default.
    pub const NONE: Self = Self { time: Some(Duration::ZERO), size_bytes: Some(0) };
}

/// The replication settings of a ledger: ensemble size, write quorum and ack quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorums {
    /// Ensemble size: the number of bookies across which a ledger is striped.
    pub ensemble: u32,
    /// Write quorum: the number of replicas of each entry.
    pub write: u32,
    /// Ack quorum: the number of replicas that must be durable before an entry is confirmed.
    pub ack: u32,
}

/// A setting of one topic. Clones share later changes, so a topic's cursors follow its log. Only the default value is
/// shared with nobody, because all topics start from it.
#[derive(Clone, Debug, Default)]
pub struct SharedSetting<T>(Option<Arc<Mutex<T>>>);

impl<T: Default> SharedSetting<T> {
    /// Creates a value that only its own clones share.
    pub fn new(value: T) -> Self {
        SharedSetting(Some(Arc::new(Mutex::new(value))))
    }

    /// Changes the setting for everyone who shares it.
    pub fn set(&mut self, value: T) {
        *self.0.get_or_insert_default().lock() = value;
    }

    pub(super) fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        match &self.0 {
            Some(shared) => read(&shared.lock()),
            None => read(&T::default()),
        }
    }
}

/// The limits of a ledger that grow with its topic's history, so that the number of ledgers does not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LedgerGrowth {
    /// Whether a topic with many ledgers puts more entries into each.
    pub entries: bool,
    /// Whether a small ledger may outlive the age limit.
    pub age: bool,
}

impl LedgerGrowth {
    pub const ALL: Self = Self { entries: true, age: true };
}

/// The settings of a managed ledger.
#[derive(Clone, Debug)]
pub struct MlConfig {
    /// Replication settings for new ledgers. The default is an ensemble of 3, a write quorum of 3 and an ack
    /// quorum of 2.
    pub quorums: Quorums,
    /// Replication settings for the ledgers of cursors. The default, `None`, selects `quorums`.
    pub cursor_quorums: SharedSetting<Option<Quorums>>,
    /// Number of entries at which a ledger is rolled over. The default is 50,000.
    pub max_entries_per_ledger: u64,
    /// Size in bytes at which a ledger is rolled over. The default is 2 GiB.
    pub max_bytes_per_ledger: u64,
    /// Age at which a non-empty ledger is rolled over. The default is 4 hours.
    pub max_ledger_age: Duration,
    /// The limits above that may grow. By default none does.
    pub growth: LedgerGrowth,
    /// The retention policy for consumed entries.
    pub retention: Retention,
    /// The password of the ledgers. The default is empty, as in Pulsar.
    pub password: Bytes,
    /// The bookies on which new ledgers may be placed. The default allows all bookies of the default pool.
    pub isolation: SharedSetting<Isolation>,
    /// The thresholds from which cursors write only their changes.
    pub cursor_chains: ChainLimits,
}

impl Default for MlConfig {
    fn default() -> Self {
        Self {
            quorums: Quorums { ensemble: 3, write: 3, ack: 2 },
            cursor_quorums: SharedSetting::default(),
            max_entries_per_ledger: 50_000,
            max_bytes_per_ledger: 2 << 30,
            max_ledger_age: Duration::from_secs(4 * 60 * 60),
            growth: LedgerGrowth::default(),
            retention: Retention::NONE,
            password: Bytes::new(),
            isolation: SharedSetting::default(),
            cursor_chains: ChainLimits::default(),
        }
    }
}

impl MlConfig {
    /// Returns the replication settings for a new ledger of a cursor.
    pub(crate) fn quorums_of_cursors(&self) -> Quorums {
        self.cursor_quorums.read(|quorums| quorums.unwrap_or(self.quorums))
    }

    /// Returns the options for a new ledger of `managed_ledger`, or of its cursor named `cursor`.
    pub fn ledger_options(&self, managed_ledger: &str, cursor: Option<&str>) -> LedgerOptions {
        let mut custom = BTreeMap::from([
            ("application".to_owned(), Bytes::from_static(b"pulsar")),
            ("component".to_owned(), Bytes::from_static(b"managed-ledger")),
            ("pulsar/managed-ledger".to_owned(), Bytes::from(managed_ledger.to_owned())),
        ]);
        if let Some(cursor) = cursor {
            custom.insert("pulsar/cursor".to_owned(), Bytes::from(cursor.to_owned()));
        }
        self.isolation.read(|isolation| isolation.write_to(&mut custom));
        let quorums = if cursor.is_some() { self.quorums_of_cursors() } else { self.quorums };
        LedgerOptions {
            ensemble: quorums.ensemble,
            write_quorum: quorums.write,
            ack_quorum: quorums.ack,
            password: self.password.clone(),
            custom,
        }
    }
}
