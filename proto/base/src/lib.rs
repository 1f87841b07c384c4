//! Identifiers, checksums and buffer handling that the codecs of all protocols share.
//!
//! Every codec crate uses this one, and so do the bookie and `common`. It must never know the messages of any protocol.
//!
//! This crate is internal. Programs use it as `magnetar_proto::{checksum, ids}`.
#![warn(missing_docs)]

pub mod checksum;
pub mod ids;
pub mod read_buffer;
