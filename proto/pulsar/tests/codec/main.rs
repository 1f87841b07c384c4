//! Tests the codec with golden vectors and properties. The golden bytes were derived from the protocol's
//! description or produced by other programs, not by this crate, so a change that breaks one breaks
//! compatibility with peers.

mod bytes_in_pieces;
mod golden;
mod properties;
mod strategies;

/// Decodes hex digits into bytes, and ignores whitespace.
fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(16)).collect();
    digits.chunks(2).map(|pair| (pair[0] << 4 | pair[1]) as u8).collect()
}
