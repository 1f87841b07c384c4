//! The ledger from outside, as one program, over real bookies on sockets. Its machines under faults: `tests/sim`.

mod cluster;
mod copies;
mod failures;
mod ledgers;
mod lost_disks;
mod metered;
mod proxy;
mod reading;
mod replication;
mod reused_ids;
mod scale;
mod silent;
mod slowness;
mod tls;
