//! Tests the ledger client through its public API, against real bookies over sockets.
//! `tests/simulation/ledger` tests the protocol state machines under injected faults.

mod cluster;
mod copies;
mod failures;
mod ledgers;
mod lost_disks;
mod metered;
mod pools;
mod proxy;
mod reading;
mod repair_connections;
mod replication;
mod restore_mode;
mod reused_ids;
mod scale;
mod silent;
mod slowness;
mod tls;
