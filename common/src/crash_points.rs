//! Names the points between two durable writes of one operation, so that a simulation can stop a process exactly there.
//!
//! A fault at a random time rarely hits such a window. Code that has one awaits [`reached`] in it. Outside a
//! simulation that costs one load from memory, and must never change what the code does.

use std::sync::OnceLock;

use futures::future::BoxFuture;

macro_rules! crash_points {
    ($($(#[$comment:meta])* $name:ident,)*) => {
        /// A point at which an operation has made one durable write and has not begun its next one.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum CrashPoint {
            $($(#[$comment])* $name,)*
        }

        impl CrashPoint {
            /// Every crash point.
            pub const ALL: &[CrashPoint] = &[$(CrashPoint::$name,)*];
        }
    };
}

crash_points! {
    /// A broker has read a topic's records, and has not yet fenced its ledgers.
    TopicRead,
    /// A recovery has rewritten a ledger's last entries, and has not yet closed the ledger.
    LedgerRecovered,
    /// A cursor's state is in a new ledger, to which the cursor's record does not point yet.
    CursorLedgerWritten,
    /// A topic's subscriptions are deleted, and its ledgers are not yet.
    CursorsDeleted,
    /// A topic's log is deleted, and its policies, schemas and offsets are not yet.
    LogDeleted,
    /// A ledger's replicas are on a new bookie, which the ledger's metadata does not list yet.
    ReplicasCopied,
    /// A ledger is repaired, and is still marked as under-replicated.
    LedgerRepaired,
    /// A bookie has its lost entries again, and still counts them as damaged.
    DamageRepaired,
    /// A bookie's new directories have their identity files, and its cookie is not yet written.
    DirectoriesStamped,
    /// A ledger's data object is uploaded, and its index object is not yet.
    DataObjectUploaded,
    /// A ledger's objects are complete, and the topic's record does not say so yet.
    LedgerUploaded,
    /// A compacted ledger is complete, and the topic's cursor does not name it yet.
    CompactedLedgerWritten,
    /// A dead letter is stored in its topic, and the original is not yet acknowledged.
    DeadLetterStored,
    /// A transaction's outcome is durable, and its topics do not know it yet.
    TransactionDecided,
    /// A transaction's outcome has reached one of its topics, and its coordinator has not yet recorded the end.
    TransactionEndedInTopic,
    /// A held RocketMQ message is stored in its topic, and is still held.
    HeldMessageReleased,
    /// A segment of a scalable topic is sealed, and the topic's record does not list its successors yet.
    SegmentSealed,
    /// A bookie has merged short runs into a new entry log, and has not yet freed their old copies.
    RunsMerged,
}

/// A function that returns a future to wait for, if the calling process is to be stopped at the point.
pub type Interrupter = Box<dyn Fn(CrashPoint) -> Option<BoxFuture<'static, ()>> + Send + Sync>;

static INTERRUPTER: OnceLock<Interrupter> = OnceLock::new();

/// Lets `interrupter` decide about every crash point that this program reaches.
///
/// # Panics
/// Panics if an interrupter is already installed.
pub fn install(interrupter: Interrupter) {
    assert!(INTERRUPTER.set(interrupter).is_ok(), "an interrupter is installed once");
}

/// Reports that the caller has reached a crash point. Returns at once unless a simulation stops the process here.
pub async fn reached(point: CrashPoint) {
    if let Some(interruption) = INTERRUPTER.get().and_then(|interrupter| interrupter(point)) {
        interruption.await;
    }
}
