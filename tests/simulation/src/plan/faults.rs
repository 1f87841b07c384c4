//! The faults of a plan.

use std::time::Duration;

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
    /// An operator's rebalance moves ledgers between bookies. Its process is paused once, and is killed after `duration`.
    Rebalance {
        pause_at: Duration,
        pause: Duration,
        duration: Duration,
    },
}

/// The largest difference between a host's wall clock and true time.
pub(crate) const CLOCK_SKEW_MAX: Duration = Duration::from_secs(2);
