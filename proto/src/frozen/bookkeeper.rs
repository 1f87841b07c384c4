//! Keeps the released items of BookKeeper's codec that the product does not use.

use bytes::{Buf, Bytes};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::{self, BodyHeader, DigestMismatch, DigestType, Sealed};

/// The name of the endpoint protocol under which a bookie registers its BookKeeper port.
#[deprecated(note = "`magnetar_common::bookies` reads and writes the registrations")]
pub const BOOKIE_RPC_PROTOCOL: &str = "bookie-rpc";

/// Size of the ledger id and the entry id that precede the digest of an explicit LAC.
const LAC_HEADER_BYTES: usize = 16;

/// A calculator that computes and verifies the digests of one ledger's entries.
#[derive(Clone, Debug)]
pub struct Digest(entry::Digest);

impl Digest {
    /// Returns the body of an explicit LAC write.
    #[deprecated(note = "the ledger client does not write explicit LACs")]
    pub fn seal_lac(&self, ledger_id: LedgerId, lac: EntryId) -> Bytes {
        let mut body = [ledger_id.to_wire().to_be_bytes(), lac.to_wire().to_be_bytes()].concat();
        body.resize(LAC_HEADER_BYTES + self.digest_type().digest_bytes(), 0);
        let (header, digest) = body.split_at_mut(LAC_HEADER_BYTES);
        self.0.write(&[header], digest);
        body.into()
    }

    /// Verifies the body of an explicit LAC write and returns its LAC, if it has one.
    #[deprecated(note = "the ledger client does not read explicit LACs")]
    pub fn open_lac(&self, blob: &[u8], expect_ledger: LedgerId) -> Result<Option<EntryId>, DigestMismatch> {
        if blob.len() != LAC_HEADER_BYTES + self.digest_type().digest_bytes() {
            return Err(DigestMismatch::TooShort(blob.len()));
        }
        let (mut header, digest) = blob.split_at(LAC_HEADER_BYTES);
        if !self.0.matches(&[header], digest) {
            return Err(DigestMismatch::Digest);
        }
        if LedgerId::from_wire(header.get_i64()) != Some(expect_ledger) {
            return Err(DigestMismatch::OtherEntry);
        }
        Ok(EntryId::from_wire(header.get_i64()))
    }

    /// Creates the digest calculator for a ledger with the given digest type and password.
    pub fn new(digest_type: DigestType, password: &[u8]) -> Self {
        entry::Digest::new(digest_type, password).into()
    }

    /// Returns the ledger's digest type.
    pub const fn digest_type(&self) -> DigestType {
        self.0.digest_type()
    }

    /// Encodes an entry's header and computes its digest. The entry body is the result followed by the
    /// unchanged payload.
    pub fn seal(&self, header: &BodyHeader, payload: &[u8]) -> Sealed {
        self.0.seal(header, payload)
    }

    /// Encodes the header and digest like `seal`, for a payload that consists of `prefix`
    /// followed by `payload`.
    pub fn seal_parts(&self, header: &BodyHeader, prefix: &[u8], payload: &[u8]) -> Sealed {
        self.0.seal_parts(header, prefix, payload)
    }

    /// Verifies an entry body's digest and ids, and returns its header and payload without copying. Pass
    /// `None` as `expect_entry` to accept any entry id, as for a read of the newest entry.
    pub fn open(
        &self,
        body: Bytes,
        expect_ledger: LedgerId,
        expect_entry: Option<EntryId>,
    ) -> Result<(BodyHeader, Bytes), DigestMismatch> {
        self.0.open(body, expect_ledger, expect_entry)
    }
}

impl From<entry::Digest> for Digest {
    fn from(current: entry::Digest) -> Self {
        Self(current)
    }
}
