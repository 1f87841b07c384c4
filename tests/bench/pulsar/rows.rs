//! Defines the loads of `bench pulsar`, one for each row of the table.

#[derive(Clone, Copy)]
pub(super) struct Row {
    /// The id that `--rows` selects, which is also the prefix of the row's topic names.
    pub(super) id: &'static str,
    pub(super) title: &'static str,
    /// Messages per second, or 0 for no rate limit.
    pub(super) rate: u32,
    pub(super) size: u32,
    pub(super) batched: bool,
    pub(super) topics: u32,
    pub(super) producers: u32,
    /// Maximum number of messages without a receipt per producer.
    pub(super) outstanding: u32,
    pub(super) subscriptions: u32,
    /// The subscription type, in Pulsar's spelling.
    pub(super) kind: &'static str,
    pub(super) consumers: u32,
    pub(super) tls: bool,
    /// Number of backlog messages of another topic that are read from disk during the load.
    pub(super) backlog: u32,
}

const FIRST: Row = Row {
    id: "1k",
    title: "1,000/s",
    rate: 1_000,
    size: 1024,
    batched: false,
    topics: 1,
    producers: 1,
    outstanding: 1_000,
    subscriptions: 1,
    kind: "Exclusive",
    consumers: 1,
    tls: false,
    backlog: 0,
};

/// All loads. Those that leave much data behind come last.
pub(super) const ROWS: [Row; 13] = [
    Row { id: "10k", title: "10,000/s", rate: 10_000, ..FIRST },
    Row { id: "topics", title: "5,000/s over 100 topics", rate: 5_000, topics: 100, ..FIRST },
    FIRST,
    Row {
        id: "shared",
        title: "128 B, 20,000/s batched, shared by 10",
        rate: 20_000,
        size: 128,
        batched: true,
        kind: "Shared",
        consumers: 10,
        ..FIRST
    },
    Row {
        id: "keys",
        title: "5,000/s, key_shared by 10",
        rate: 5_000,
        kind: "Key_Shared",
        consumers: 10,
        ..FIRST
    },
    Row { id: "fanout", title: "1,000/s to 10 subscriptions", subscriptions: 10, ..FIRST },
    Row { id: "tls", title: "5,000/s over TLS", rate: 5_000, tls: true, ..FIRST },
    Row { id: "large", title: "64 KiB, 200/s", rate: 200, size: 64 << 10, ..FIRST },
    Row {
        id: "waiting",
        title: "4 producers that wait for each receipt",
        rate: 0,
        producers: 4,
        outstanding: 1,
        ..FIRST
    },
    Row { id: "small", title: "100 B, 50 producers, flat-out", rate: 0, size: 100, producers: 50, ..FIRST },
    Row { id: "batched", title: "batched, flat-out", rate: 0, batched: true, ..FIRST },
    Row { id: "drain", title: "1,000/s while a backlog of 300 MB is read", backlog: 300_000, ..FIRST },
    Row { id: "many", title: "1,000/s over 10,000 topics", topics: 10_000, ..FIRST },
];
