//! Tests topics on three real bookies, through the interface that a connection uses.

mod cleaning;
mod compaction;
mod consuming;
mod converting;
mod counters;
mod cursors;
mod dead_letters;
mod deduplication;
mod encryption;
mod filters;
mod inactivity;
mod lifecycle;
mod outages;
mod pausing;
mod policies;
mod producing;
mod queue_expiry;
mod queue_options;
mod queues;
mod rates;
mod shared;
mod slow_bookies;
mod streaming;
mod transactions;
mod volatile;
mod why;
