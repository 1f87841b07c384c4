//! Defines the entry body that writers build, bookies store and readers verify, and derives keys from a
//! ledger's password.
//!
//! ```text
//! 0 ledgerId i64 | 8 entryId i64 | 16 lastAddConfirmed i64 | 24 length i64 | 32 digest[d] | 32+d payload
//! ```
//! The digest covers bytes 0..32 followed by the payload.

use bytes::{Buf, Bytes};
use hmac::{Hmac, KeyInit, Mac};
use sha1::{Digest as _, Sha1};

use magnetar_proto_base::checksum::{Crc32cSuffix, crc32_parts, crc32c_parts};
use magnetar_proto_base::ids::{EntryId, LedgerId};

/// Size of the entry header, which precedes the digest.
pub const HEADER_BYTES: usize = 32;

/// Size of the longest digest (HMAC-SHA-1) in bytes.
const MAX_DIGEST_BYTES: usize = 20;

/// Size of a ledger's master key in bytes.
pub const MASTER_KEY_BYTES: usize = 20;

/// The fixed-size header at the start of an entry body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BodyHeader {
    /// The ledger that the entry belongs to.
    pub ledger_id: LedgerId,
    /// The entry's id within the ledger.
    pub entry_id: EntryId,
    /// The writer's last add confirmed at the time it sent this entry.
    pub last_add_confirmed: Option<EntryId>,
    /// Total payload bytes of the ledger up to and including this entry.
    pub length: u64,
}

/// The digest algorithm for a ledger's entries. The discriminant is the number that is stored in the ledger's
/// metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DigestType {
    /// IEEE CRC-32, stored in 8 bytes.
    Crc32 = 1,
    /// HMAC-SHA-1, stored in 20 bytes. This is the only digest that cannot be forged without the password.
    Hmac = 2,
    /// CRC-32C (Castagnoli), stored in 4 bytes. Pulsar uses this digest.
    Crc32c = 3,
    /// No digest; entries are not protected against corruption.
    Dummy = 4,
}

/// A calculator that computes and verifies the digests of one ledger's entries.
#[derive(Clone)]
pub struct Digest {
    digest_type: DigestType,
    /// The keyed HMAC state, which is present only for the HMAC digest type.
    mac: Option<Hmac<Sha1>>,
}

/// An encoded entry header followed by its digest: the bytes of an entry body that precede the payload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Sealed {
    bytes: [u8; HEADER_BYTES + MAX_DIGEST_BYTES],
    len: usize,
}

/// The error when an entry body is corrupt or is not the requested entry. This never proves that the entry is
/// absent, because another replica may be intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DigestMismatch {
    /// The body is too short to contain a header and a digest.
    #[error("entry body of {0} bytes is too short")]
    TooShort(usize),
    /// The digest does not match the data, or was computed with a different password.
    #[error("the entry's digest does not match its content")]
    Digest,
    /// The ledger id or entry id in the header is negative or is not the requested one.
    #[error("the entry body has an unexpected ledger id or entry id")]
    OtherEntry,
}

/// Derives a ledger's master key from its password. Bookies require the key with every add and every fencing
/// read.
pub fn master_key(password: &[u8]) -> [u8; MASTER_KEY_BYTES] {
    derived_key(b"ledger", password)
}

fn derived_key(purpose: &[u8], password: &[u8]) -> [u8; MASTER_KEY_BYTES] {
    Sha1::new().chain_update(purpose).chain_update(password).finalize().into()
}

impl BodyHeader {
    /// Decodes the header of an entry body without verifying the digest. A bookie reads only this part of an
    /// entry.
    pub fn decode(body: &[u8]) -> Result<Self, DigestMismatch> {
        if body.len() < HEADER_BYTES {
            return Err(DigestMismatch::TooShort(body.len()));
        }
        let mut rest = body;
        let ledger_id = LedgerId::from_wire(rest.get_i64()).ok_or(DigestMismatch::OtherEntry)?;
        let entry_id = EntryId::from_wire(rest.get_i64()).ok_or(DigestMismatch::OtherEntry)?;
        let last_add_confirmed = EntryId::from_wire(rest.get_i64());
        Ok(Self { ledger_id, entry_id, last_add_confirmed, length: rest.get_u64() })
    }

    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        out[..8].copy_from_slice(&self.ledger_id.to_wire().to_be_bytes());
        out[8..16].copy_from_slice(&self.entry_id.to_wire().to_be_bytes());
        out[16..24].copy_from_slice(&EntryId::option_to_wire(self.last_add_confirmed).to_be_bytes());
        out[24..].copy_from_slice(&self.length.to_be_bytes());
        out
    }
}

impl DigestType {
    /// Returns the size of the digest in an entry body, in bytes.
    pub(crate) const fn digest_bytes(self) -> usize {
        match self {
            Self::Crc32 => 8,
            Self::Hmac => MAX_DIGEST_BYTES,
            Self::Crc32c => 4,
            Self::Dummy => 0,
        }
    }
}

impl Digest {
    /// Creates the digest calculator for a ledger with the given digest type and password.
    pub fn new(digest_type: DigestType, password: &[u8]) -> Self {
        let mac = (digest_type == DigestType::Hmac).then(|| {
            Hmac::new_from_slice(&derived_key(b"mac", password)).expect("HMAC accepts keys of any length")
        });
        Self { digest_type, mac }
    }

    /// Returns the ledger's digest type.
    pub const fn digest_type(&self) -> DigestType {
        self.digest_type
    }

    /// Encodes an entry's header and computes its digest. The entry body is the result followed by the
    /// unchanged payload.
    pub fn seal(&self, header: &BodyHeader, payload: &[u8]) -> Sealed {
        self.seal_parts(header, &[], payload)
    }

    /// Encodes the header and digest like [`seal`](Self::seal), for a payload that consists of `prefix`
    /// followed by `payload`.
    pub fn seal_parts(&self, header: &BodyHeader, prefix: &[u8], payload: &[u8]) -> Sealed {
        let encoded = header.encode();
        let mut bytes = [0; HEADER_BYTES + MAX_DIGEST_BYTES];
        bytes[..HEADER_BYTES].copy_from_slice(&encoded);
        let parts: &[&[u8]] =
            if prefix.is_empty() { &[&encoded, payload] } else { &[&encoded, prefix, payload] };
        let digest_bytes = self.write(parts, &mut bytes[HEADER_BYTES..]);
        Sealed { bytes, len: HEADER_BYTES + digest_bytes }
    }

    /// Works like [`seal_parts`](Self::seal_parts) with the payload's checksum in place of the payload. Returns `None` if
    /// the ledger has another type of digest.
    pub fn seal_checksummed(
        &self,
        header: &BodyHeader,
        prefix: &[u8],
        payload: Crc32cSuffix,
    ) -> Option<Sealed> {
        if self.digest_type != DigestType::Crc32c {
            return None;
        }
        let encoded = header.encode();
        let len = HEADER_BYTES + self.digest_type.digest_bytes();
        let mut bytes = [0; HEADER_BYTES + MAX_DIGEST_BYTES];
        bytes[..HEADER_BYTES].copy_from_slice(&encoded);
        bytes[HEADER_BYTES..len].copy_from_slice(&payload.after(&[&encoded[..], prefix]).to_be_bytes());
        Some(Sealed { bytes, len })
    }

    /// Verifies an entry body's digest and ids, and returns its header and payload without copying. Pass
    /// `None` as `expect_entry` to accept any entry id, as for a read of the newest entry.
    pub fn open(
        &self,
        mut body: Bytes,
        expect_ledger: LedgerId,
        expect_entry: Option<EntryId>,
    ) -> Result<(BodyHeader, Bytes), DigestMismatch> {
        let head_len = HEADER_BYTES + self.digest_type.digest_bytes();
        if body.len() < head_len {
            return Err(DigestMismatch::TooShort(body.len()));
        }
        let head = body.split_to(head_len);
        let (header, digest) = head.split_at(HEADER_BYTES);
        if !self.matches(&[header, &body], digest) {
            return Err(DigestMismatch::Digest);
        }
        let header = BodyHeader::decode(header)?;
        let is_expected =
            header.ledger_id == expect_ledger && expect_entry.is_none_or(|entry| entry == header.entry_id);
        if is_expected { Ok((header, body)) } else { Err(DigestMismatch::OtherEntry) }
    }

    /// Returns whether `digest` is that of the concatenated `parts`.
    pub fn matches(&self, parts: &[&[u8]], digest: &[u8]) -> bool {
        let mut computed = [0; MAX_DIGEST_BYTES];
        let len = self.write(parts, &mut computed);
        computed[..len] == *digest
    }

    /// Writes the digest of the concatenated `parts` to the start of `out`, and returns the digest's length.
    pub fn write(&self, parts: &[&[u8]], out: &mut [u8]) -> usize {
        let len = self.digest_type.digest_bytes();
        match (self.digest_type, &self.mac) {
            (DigestType::Crc32c, _) => out[..len].copy_from_slice(&crc32c_parts(parts).to_be_bytes()),
            (DigestType::Crc32, _) => {
                out[..len].copy_from_slice(&u64::from(crc32_parts(parts)).to_be_bytes())
            }
            (DigestType::Hmac, Some(mac)) => {
                let mac = parts.iter().fold(mac.clone(), |mac, part| mac.chain_update(part));
                out[..len].copy_from_slice(&mac.finalize().into_bytes());
            }
            (DigestType::Hmac, None) => unreachable!("Digest::new always sets the key for an HMAC digest"),
            (DigestType::Dummy, _) => {}
        }
        len
    }
}

impl AsRef<[u8]> for Sealed {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Prints only the digest type, so that the HMAC key never appears in logs.
impl std::fmt::Debug for Digest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Digest({:?})", self.digest_type)
    }
}
