//! Holds the exchanges, queues and bindings of all virtual hosts, and routes messages through them.
//!
//! The metadata store has one record for each exchange and queue, which includes the bindings that lead to it. Every
//! broker keeps a copy of all records, and `host` changes them. This module must never touch a message's storage.

mod arguments;
mod cache;
mod patterns;
mod records;
mod routing;

pub(crate) use self::arguments::{
    Arguments, DeadLetterTarget, Overflow, QueueKind, Settings, interval_seconds,
};
pub(crate) use self::cache::Topology;
pub(crate) use self::records::{
    Binding, Destination, Exchange, ExchangeKind, ExchangeRecord, Home, Queue, QueueRecord, Record,
    exchange_key, queue_key,
};
pub(crate) use self::routing::{Route, VirtualHost};
