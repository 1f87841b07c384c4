//! Holds the exchanges, queues and bindings of all virtual hosts, and routes messages through them.
//!
//! The metadata store has one record for each exchange, queue and binding. Every broker indexes its copies of all records,
//! and `host` changes them. This module must never touch a message's storage.

pub(crate) mod arguments;
mod hashing;
mod index;
mod limits;
mod notes;
mod patterns;
mod policies;
mod records;
mod restoring;
mod routing;

pub(crate) use magnetar_broker_metadata::definitions::Tool;
pub(crate) use magnetar_broker_queue::{DeadLetterTarget, Home, Overflow, QueueKind};

pub(crate) use self::arguments::{Arguments, interval_seconds};
pub(crate) use self::hashing::weight_of;
pub(crate) use self::index::{Topology, VirtualHost, record_types};
pub(crate) use self::limits::HostLimits;
pub(crate) use self::notes::HostNotes;
pub(crate) use self::policies::{
    Applied, ApplyTo, OperatorPolicy, Policy, PolicyKind, PolicyRecord, has_effect,
};
pub(crate) use self::records::{
    Bindable, Binding, BindingRecord, Destination, Exchange, ExchangeKind, ExchangeRecord, Queue,
    QueueRecord, exchange_key, is_part_of, queue_key,
};
pub(crate) use self::routing::Route;
