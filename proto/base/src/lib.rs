//! Provides the identifiers, checksums and buffer handling that the codecs of all protocols share.
//!
//! Every codec crate uses this crate, and so do the bookie and `common`. It must never depend on the messages
//! of any protocol.

pub mod checksum;
pub mod ids;
pub mod read_buffer;
