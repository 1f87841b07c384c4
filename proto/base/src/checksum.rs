//! Computes the checksums and hashes that the protocols specify. Peers compute the same values, so any change
//! breaks compatibility.

use crc_fast::{CrcAlgorithm, Digest, checksum};

/// Computes CRC-32C (Castagnoli), which is Pulsar's frame checksum and BookKeeper's default entry digest.
pub fn crc32c(bytes: &[u8]) -> u32 {
    truncate(checksum(CrcAlgorithm::Crc32Iscsi, bytes))
}

/// Computes the CRC-32C of the concatenation of `parts`.
pub fn crc32c_parts(parts: &[&[u8]]) -> u32 {
    of_parts(CrcAlgorithm::Crc32Iscsi, parts)
}

/// The CRC-32C of some bytes, in a form from which the checksum of anything that ends with them follows in constant time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Crc32cSuffix {
    crc: u32,
    /// The polynomial `x` to the power of the suffix's length in bits.
    shift: u32,
}

impl Crc32cSuffix {
    /// Computes the checksum of a suffix.
    pub fn of(bytes: &[u8]) -> Self {
        // The highest bit is the coefficient of x^0, so these values are 1 and x^8.
        let mut shift = 1 << 31;
        let mut power = 1 << 23;
        let mut length = bytes.len();
        while length > 0 {
            if length & 1 == 1 {
                shift = multiply(shift, power);
            }
            power = multiply(power, power);
            length >>= 1;
        }
        Crc32cSuffix { crc: crc32c(bytes), shift }
    }

    /// Returns the CRC-32C of `parts` followed by the suffix.
    pub fn after(&self, parts: &[&[u8]]) -> u32 {
        multiply(self.shift, crc32c_parts(parts)) ^ self.crc
    }
}

/// Multiplies two polynomials modulo that of CRC-32C.
fn multiply(left: u32, mut right: u32) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut product = 0;
    for bit in (0..u32::BITS).rev() {
        product ^= right * ((left >> bit) & 1);
        right = (right >> 1) ^ (POLYNOMIAL * (right & 1));
    }
    product
}

/// Computes CRC-32 (IEEE, as in zlib), which maps a topic to a namespace bundle and is BookKeeper's older
/// entry digest.
pub fn crc32(bytes: &[u8]) -> u32 {
    truncate(checksum(CrcAlgorithm::Crc32IsoHdlc, bytes))
}

/// Computes the CRC-32 of the concatenation of `parts`.
pub fn crc32_parts(parts: &[&[u8]]) -> u32 {
    of_parts(CrcAlgorithm::Crc32IsoHdlc, parts)
}

/// Computes 32-bit Murmur3 (x86) with seed 0, the hash for message keys. Callers must clear the sign bit
/// where Pulsar does.
pub fn murmur3_32(bytes: &[u8]) -> u32 {
    murmur3::murmur3_32(&mut &*bytes, 0).expect("reading from a slice cannot fail")
}

fn of_parts(algorithm: CrcAlgorithm, parts: &[&[u8]]) -> u32 {
    let mut digest = Digest::new(algorithm);
    for part in parts {
        digest.update(part);
    }
    truncate(digest.finalize())
}

/// Narrows a checksum to 32 bits. The CRC library returns a `u64` for every algorithm, including the 32-bit
/// ones used here.
fn truncate(value: u64) -> u32 {
    value as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn check_values_of_the_published_algorithms() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32(b"123456789"), 0xcbf4_3926);
        assert_eq!(murmur3_32(b""), 0);
        assert_eq!(murmur3_32(b"hello"), 0x248b_fa47);
        assert_eq!(murmur3_32(b"hello, world"), 0x149b_bb7f);
    }

    proptest! {
        #[test]
        fn parts_hash_like_the_whole(bytes: Vec<u8>, cut in 0usize..64) {
            let (head, tail) = bytes.split_at(cut.min(bytes.len()));
            prop_assert_eq!(crc32c_parts(&[head, tail]), crc32c(&bytes));
            prop_assert_eq!(Crc32cSuffix::of(tail).after(&[head]), crc32c(&bytes));
            prop_assert_eq!(crc32_parts(&[head, b"", tail]), crc32(&bytes));
        }
    }
}
