//! Compares the names of authorities regardless of their encoding, as section 7.1 of RFC 5280 asks. No IO.
//!
//! Some tools encode an authority's name anew when they sign a revocation list. They choose other string types, and
//! some also reorder the attributes.

use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{self, Decode, Reader, SliceReader};

/// The identifier octets of the string types whose characters have two and four bytes.
const BMP_STRING: u8 = 0x1e;
const UNIVERSAL_STRING: u8 = 0x1c;

/// A name without its string types, the order of its attributes, its case and its extra spaces.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct NormalName(Vec<(Vec<u8>, String)>);

impl NormalName {
    pub(super) fn of(name: AnyRef<'_>) -> der::Result<Self> {
        let mut attributes = Vec::new();
        for part in items_of(name)? {
            for attribute in items_of(part)? {
                let mut reader = SliceReader::new(attribute.value())?;
                let kind = AnyRef::decode(&mut reader)?;
                attributes.push((kind.value().to_vec(), read_text(&mut reader)?));
            }
        }
        attributes.sort();
        Ok(NormalName(attributes))
    }
}

/// Returns the items of a sequence or a set.
pub(super) fn items_of(parent: AnyRef<'_>) -> der::Result<Vec<AnyRef<'_>>> {
    let mut reader = SliceReader::new(parent.value())?;
    let mut items = Vec::new();
    while !reader.is_finished() {
        items.push(AnyRef::decode(&mut reader)?);
    }
    Ok(items)
}

/// Reads a value of any string type. The decoders of `der` do not know all of them.
fn read_text(reader: &mut SliceReader<'_>) -> der::Result<String> {
    let tag = reader.read_byte()?;
    let length = der::Length::decode(reader)?;
    let bytes = reader.read_slice(length)?;
    let text = match (tag, str::from_utf8(bytes)) {
        (BMP_STRING, _) => decode_fixed_width(bytes, 2),
        (UNIVERSAL_STRING, _) => decode_fixed_width(bytes, 4),
        (_, Ok(text)) => text.to_owned(),
        // In practice, a TeletexString holds Latin-1.
        (_, Err(_)) => decode_fixed_width(bytes, 1),
    };
    Ok(Vec::from_iter(text.split_whitespace()).join(" ").to_lowercase())
}

fn decode_fixed_width(bytes: &[u8], width: usize) -> String {
    let code_of = |unit: &[u8]| unit.iter().fold(0, |code, byte| (code << 8) | u32::from(*byte));
    bytes
        .chunks(width)
        .map(|unit| char::from_u32(code_of(unit)).unwrap_or(char::REPLACEMENT_CHARACTER))
        .collect()
}
