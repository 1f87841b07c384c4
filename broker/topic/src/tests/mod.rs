//! Topics over three real bookies, seen from where a connection sits.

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
mod policies;
mod producing;
mod rates;
mod readable;
mod shared;
mod streaming;
mod volatile;
mod why;
