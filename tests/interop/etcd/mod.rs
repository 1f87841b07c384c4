//! Tests the metadata store, bookies and brokers against a real etcd.
//!
//! `tests/run` fetches etcd and sets MAGNETAR_ETCD. Without etcd, the tests print the reason and are skipped.

mod bookies;
mod brokers;
mod outages;
mod rereplication;
mod store;
mod support;
