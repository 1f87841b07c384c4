//! Keeps the items that release ec3e3f6 made public and that the product does not use.
//!
//! Only code written against that release uses this module, through re-exports at the released paths.

use bytes::{Buf, Bytes};
use magnetar_proto_base::ids::{EntryId, LedgerId};

use crate::entry::{Digest, DigestMismatch};

/// The name of the endpoint protocol under which a bookie registers its BookKeeper port.
#[deprecated(note = "`magnetar_common::bookies` reads and writes the registrations")]
pub const BOOKIE_RPC_PROTOCOL: &str = "bookie-rpc";

/// Size of the ledger id and the entry id that precede the digest of an explicit LAC.
const LAC_HEADER_BYTES: usize = 16;

impl Digest {
    /// Returns the body of an explicit LAC write.
    #[deprecated(note = "the ledger client does not write explicit LACs")]
    pub fn seal_lac(&self, ledger_id: LedgerId, lac: EntryId) -> Bytes {
        let mut body = [ledger_id.to_wire().to_be_bytes(), lac.to_wire().to_be_bytes()].concat();
        body.resize(LAC_HEADER_BYTES + self.digest_type().digest_bytes(), 0);
        let (header, digest) = body.split_at_mut(LAC_HEADER_BYTES);
        self.write(&[header], digest);
        body.into()
    }

    /// Verifies the body of an explicit LAC write and returns its LAC, if it has one.
    #[deprecated(note = "the ledger client does not read explicit LACs")]
    pub fn open_lac(&self, blob: &[u8], expect_ledger: LedgerId) -> Result<Option<EntryId>, DigestMismatch> {
        if blob.len() != LAC_HEADER_BYTES + self.digest_type().digest_bytes() {
            return Err(DigestMismatch::TooShort(blob.len()));
        }
        let (mut header, digest) = blob.split_at(LAC_HEADER_BYTES);
        if !self.matches(&[header], digest) {
            return Err(DigestMismatch::Digest);
        }
        if LedgerId::from_wire(header.get_i64()) != Some(expect_ledger) {
            return Err(DigestMismatch::OtherEntry);
        }
        Ok(EntryId::from_wire(header.get_i64()))
    }
}
