//! Builds the valid inputs from which the property tests and the fuzz targets start.
//!
//! Each protocol also has dense inputs: long lists of the items that are smallest when encoded and largest when
//! decoded. Mutations rarely build such lists, and they need the most memory.

pub(crate) mod amqp;
pub(crate) mod kafka;
pub(crate) mod openwire;
mod protobuf;
pub(crate) mod pulsar;
pub(crate) mod rocketmq;
pub(crate) mod selector;

/// Number of items in a dense input. A list doubles its capacity for the last of them.
const DENSE_ITEMS: usize = (1 << 11) + 1;

/// The byte that makes a check split a stream into pieces of seven bytes.
const SMALL_PIECES: u8 = 6;

/// Returns the bytes that select a decoder, followed by that decoder's input.
fn input(selection: &[u8], bytes: &[u8]) -> Vec<u8> {
    [selection, bytes].concat()
}
