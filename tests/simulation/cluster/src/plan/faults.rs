//! The faults of a plan.

use std::time::Duration;

use magnetar_common::crash_points::CrashPoint;

/// A machine of the cluster, or the machine of all clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Node {
    Broker(usize),
    Bookie(usize),
    Metadata,
    Clients,
}

/// A fault. Each ends by itself.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    Kill {
        nodes: Vec<Node>,
        downtime: Duration,
    },
    /// The machines lose power, and with it some or all unsynced writes.
    PowerCut {
        nodes: Vec<Node>,
        downtime: Duration,
    },
    /// The broker is cut off from some machines, and then loses power. The traffic that was held back never arrives.
    IsolateAndCut {
        broker: Node,
        from: Vec<Node>,
        isolation: Duration,
        downtime: Duration,
    },
    /// The process shuts down cleanly and starts again.
    Restart {
        node: Node,
    },
    Pause {
        node: Node,
        duration: Duration,
    },
    /// The broker that makes the `nth` next metadata write is killed or paused before it gets the response.
    InterruptWriter {
        nth: usize,
        is_killed: bool,
        duration: Duration,
    },
    /// The server that next reaches the point is killed or paused there, unless none does within `timeout`.
    Interrupt {
        point: CrashPoint,
        timeout: Duration,
        is_killed: bool,
        duration: Duration,
    },
    /// A bookie loses data. The fault begins once the previous loss is repaired, and ends once this one is.
    LoseStorage {
        bookie: usize,
        loss: StorageLoss,
    },
    Partition {
        node: Node,
        from: Vec<Node>,
        one_way: bool,
        duration: Duration,
    },
    ResetConnections {
        node: Node,
        with: Node,
    },
    LoseMetadataResponses {
        duration: Duration,
    },
    /// The server's watches get no events, while its requests to the metadata store are served.
    SilenceWatches {
        node: Node,
        duration: Duration,
    },
    /// The server's writes to the metadata store hang, while its reads are served. They take effect at the end, or never.
    StallWrites {
        node: Node,
        applies_late: bool,
        duration: Duration,
    },
    FillDisk {
        bookie: usize,
        duration: Duration,
    },
    FailSync {
        bookie: usize,
    },
    SkewClock {
        node: Node,
        skew_ms: i64,
    },
    /// Every request to the object store fails. A write may still take effect.
    StoreOutage {
        applies_writes: bool,
        duration: Duration,
    },
    /// The object store holds back every request.
    SilenceStore {
        duration: Duration,
    },
    /// An operator's rebalance moves ledgers between bookies. Its process is paused once, and is killed after `duration`.
    Rebalance {
        pause_at: Duration,
        pause: Duration,
        duration: Duration,
    },
}

/// The part of a bookie's storage that is lost.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StorageLoss {
    /// The machine stays away until its ledgers have moved. It is then forgotten, and returns as a new bookie.
    Machine,
    /// Every disk is replaced, and the bookie is readmitted.
    AllDisks,
    JournalDisk,
    /// A ledger disk is replaced while the bookie is stopped.
    LedgerDisk,
    /// A ledger disk fails under the running bookie, and is replaced after the repair.
    LedgerDiskInUse,
    DeletedLog,
    TruncatedLog,
    BytesOfLog,
    /// The process dies, and a part of a journal segment is then unreadable.
    BytesOfJournal,
}

/// The largest difference between a host's wall clock and true time.
pub(crate) const CLOCK_SKEW_MAX: Duration = Duration::from_secs(2);
