//! Checks the decompression and the conversion of an entry that a Pulsar or Kafka producer has published.
//!
//! The memory of this work is limited by an [`Expansion`], and not by the size of the entry.

use magnetar_broker_message::{Entry, Expansion, Form, Format, conversion};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::{entry, message};

use crate::memory;

/// The expansion limit of the checks. It is lower than the broker's, so that excess memory is easy to detect.
pub(crate) const EXPANSION_BYTES: usize = 256 << 10;

/// Maximum size of the buffers of an LZ4 frame's decoder. The frame's header selects their size, and the expansion
/// limit does not include them.
const LZ4_BUFFER_BYTES: usize = 16 << 20;

pub(crate) const POSITION: Position = Position { ledger_id: LedgerId(1), entry_id: EntryId(2) };

/// Returns the memory limit for the work on an entry. A growing buffer briefly holds three times its content,
/// and the result may have a copy of the entry.
pub(crate) fn memory_bytes_max(entry_bytes: usize, is_lz4_frame: bool) -> usize {
    let decoder_bytes = if is_lz4_frame { LZ4_BUFFER_BYTES } else { 0 };
    4 * EXPANSION_BYTES + entry_bytes + decoder_bytes
}

/// Reads an entry in every form. Returns false for a Kafka batch whose records are damaged.
pub(crate) fn check(entry: &Entry, bytes_max: usize) -> bool {
    for form in [Form::Pulsar, Form::Kafka, Form::Uncompressed] {
        if !form.fits(entry) {
            check_conversion(entry, form, bytes_max);
        }
    }
    let mut expansion = Expansion::new(EXPANSION_BYTES);
    let records = memory::within(bytes_max, || conversion::records_within(entry, &mut expansion));
    entry.format == Format::Pulsar || !records.is_empty() || expansion.is_exceeded()
}

fn check_conversion(entry: &Entry, form: Form, bytes_max: usize) {
    let mut expansion = Expansion::new(EXPANSION_BYTES);
    let converted = memory::within(bytes_max, || form.convert(entry, &mut expansion));
    assert_eq!(
        converted.is_none(),
        expansion.needs_retry(),
        "only the expansion limit may stop a conversion"
    );
    let Some(converted) = converted else { return };
    if entry.format == Format::Kafka {
        assert_eq!(entry::verify_checksum(&converted), Ok(()));
        message::summarize_entry(&converted).expect("a converted batch is a valid entry");
    }
}
