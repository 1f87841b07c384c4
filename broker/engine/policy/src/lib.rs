//! Says what a topic and a tenant may do: the typed policies, the accounts of memory and counts, and the rate limiters.
//!
//! The topic enforces them, and re-exports this crate's modules. This crate must never know a topic's state or where
//! policies are stored.

pub mod accounts;
pub mod policies;
pub mod rates;
