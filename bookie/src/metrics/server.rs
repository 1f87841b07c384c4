//! Metrics of client requests. A request's latency starts when the request is read from the socket. It ends
//! when the entry is durable (for an add) or when the response is queued (for a read).

use std::time::Duration;

use super::summaries::Scrape;
use super::{Counter, Operation};

/// The category under which a request is counted in the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Add,
    /// A recovery add, which is also counted under `Add`.
    RecoveryAdd,
    Read,
    /// A read that fences its ledger, which is not counted under `Read`.
    Fence,
    WriteLac,
    ReadLac,
    Force,
    ListEntries,
    Info,
}

const NAMES: [(RequestKind, &str, &str); 9] = [
    (
        RequestKind::Add,
        "bookkeeper_server_ADD_ENTRY_REQUEST",
        "Latency of add requests, from receipt until the entry is durable (ms)",
    ),
    (
        RequestKind::RecoveryAdd,
        "bookie_BOOKIE_RECOVERY_ADD_ENTRY",
        "Latency of recovery and re-replication add requests (ms)",
    ),
    (
        RequestKind::Read,
        "bookkeeper_server_READ_ENTRY_REQUEST",
        "Latency of read requests that do not fence (ms)",
    ),
    (
        RequestKind::Fence,
        "bookkeeper_server_READ_ENTRY_FENCE_REQUEST",
        "Latency of read requests that fence their ledger (ms)",
    ),
    (
        RequestKind::WriteLac,
        "bookkeeper_server_WRITE_LAC_REQUEST",
        "Latency of requests that write an explicit LAC (ms)",
    ),
    (
        RequestKind::ReadLac,
        "bookkeeper_server_READ_LAC_REQUEST",
        "Latency of requests that read an explicit LAC (ms)",
    ),
    (
        RequestKind::Force,
        "bookkeeper_server_FORCE_LEDGER_REQUEST",
        "Latency of requests that force a ledger to disk (ms)",
    ),
    (
        RequestKind::ListEntries,
        "bookkeeper_server_GET_LIST_OF_ENTRIES_OF_LEDGER_REQUEST",
        "Latency of requests that list a ledger's entry ids (ms)",
    ),
    (
        RequestKind::Info,
        "bookkeeper_server_GET_BOOKIE_INFO_REQUEST",
        "Latency of requests for the bookie's disk space (ms)",
    ),
];

/// The number of requests of each kind.
#[derive(Default)]
pub(crate) struct Counts([u32; NAMES.len()]);

impl Counts {
    pub(crate) fn add(&mut self, kind: RequestKind) {
        self.0[kind as usize] += 1;
    }

    pub(crate) fn get(&self, kind: RequestKind) -> u64 {
        u64::from(self.0[kind as usize])
    }
}

#[derive(Default)]
pub(crate) struct Server {
    requests: [Operation; NAMES.len()],
    /// The latency of adds, measured from the moment they are admitted to the write cache.
    add: Operation,
    /// Total bytes of the entries accepted from clients.
    pub(crate) write_bytes: Counter,
    /// Total bytes of the entries returned to clients.
    pub(crate) read_bytes: Counter,
}

impl Server {
    pub(crate) fn succeeded(&self, counts: &Counts, elapsed: Duration) {
        for (operation, times) in self.requests.iter().zip(counts.0) {
            operation.succeeded(elapsed, times.into());
        }
    }

    pub(crate) fn failed(&self, counts: &Counts, elapsed: Duration) {
        for (operation, times) in self.requests.iter().zip(counts.0) {
            operation.failed(elapsed, times.into());
        }
    }

    /// Records the latency and the outcome of one request.
    pub(crate) fn ended(&self, kind: RequestKind, success: bool, elapsed: Duration) {
        let operation = &self.requests[kind as usize];
        if success { operation.succeeded(elapsed, 1) } else { operation.failed(elapsed, 1) }
    }

    /// Records `times` adds that became durable `elapsed` after they entered the write cache.
    pub(crate) fn added(&self, elapsed: Duration, times: u64) {
        self.add.succeeded(elapsed, times);
    }

    pub(super) fn write(&self, scrape: &mut Scrape) {
        for (kind, name, help) in NAMES {
            scrape.operation(name, help, &[], &self.requests[kind as usize]);
        }
        let add = "Latency of adds, from entering the write cache until durable (ms)";
        scrape.operation("bookkeeper_server_ADD_ENTRY", add, &[], &self.add);
        let journal = "Latency of adds, from entering the journal queue until durable (ms)";
        let labels = &[("journalIndex", "0")];
        scrape.operation("bookie_journal_JOURNAL_ADD_ENTRY", journal, labels, &self.add);
        scrape.text.counter(
            "bookie_WRITE_BYTES",
            "Bytes of entries accepted from clients",
            &[],
            self.write_bytes.get(),
        );
        scrape.text.counter(
            "bookie_READ_BYTES",
            "Bytes of entries returned to clients",
            &[],
            self.read_bytes.get(),
        );
    }
}
