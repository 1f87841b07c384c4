//! Reads and writes the records of a decompressed batch. All numbers are zigzag varints, and a length of -1
//! means null.
//!
//! ```text
//! length | attributes i8 | timestampDelta | offsetDelta | key | value | count | count x (name | value)
//! ```
//! Every produced record is verified here, so verification does not allocate.

use bytes::{BufMut, Bytes, BytesMut};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::batch::{BatchError, Header};

/// Maximum number of headers in a record. The limit bounds memory, because a 2-byte encoded header takes 64
/// bytes when decoded.
const HEADERS_MAX: i64 = 1 << 16;

const MALFORMED: BatchError = BatchError::Invalid("a record is malformed");

/// A Kafka record. Its key, value and headers share the batch's memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The record's offset relative to the batch's base offset.
    pub offset_delta: u32,
    /// The timestamp in milliseconds since the Unix epoch, or -1 if the record has none.
    pub timestamp: i64,
    /// The record's key. A null key (`None`) is different from an empty key.
    pub key: Option<Bytes>,
    /// The record's value. `None` is a tombstone, which deletes the key in a compacted topic.
    pub value: Option<Bytes>,
    /// The record's headers as (name, value) pairs, in order. A name may occur more than once.
    pub headers: Vec<(Bytes, Option<Bytes>)>,
}

/// Iterates over the records of a decompressed batch in order. The iterator ends after the first error.
pub fn read(header: &Header, plain: Bytes) -> impl Iterator<Item = Result<Record, BatchError>> + use<> {
    read_stored(header, header.count, plain)
}

/// Iterates over the records like [`read`], for a batch that has only `count` records left after compaction.
pub fn read_stored(
    header: &Header,
    count: u32,
    plain: Bytes,
) -> impl Iterator<Item = Result<Record, BatchError>> + use<> {
    let header = *header;
    let mut at = Some(0);
    let mut next_delta = 0;
    (0..count).rev().map_while(move |following| {
        let mut rest = &plain[at.take()?..];
        let mut headers = Vec::new();
        let own = |part: &[u8]| plain.slice_ref(part);
        let deltas = next_delta..header.count.saturating_sub(following);
        let fields = take(&mut rest, &header, |name, value| headers.push((own(name), value.map(own))))
            .filter(|fields| deltas.contains(&fields.offset_delta));
        if let Some(fields) = &fields {
            at = Some(plain.len() - rest.len());
            next_delta = fields.offset_delta + 1;
        }
        Some(fields.ok_or(MALFORMED).map(|fields| Record {
            offset_delta: fields.offset_delta,
            timestamp: fields.timestamp,
            key: fields.key.map(own),
            value: fields.value.map(own),
            headers,
        }))
    })
}

/// Passes the records to `visit` like [`read_stored`], without their headers and without allocating.
pub fn visit_stored(
    header: &Header,
    count: u32,
    mut plain: &[u8],
    mut visit: impl FnMut(Fields<'_>),
) -> Result<(), BatchError> {
    let mut next_delta = 0;
    for following in (0..count).rev() {
        let deltas = next_delta..header.count.saturating_sub(following);
        let fields =
            take(&mut plain, header, |_, _| ()).filter(|fields| deltas.contains(&fields.offset_delta));
        let fields = fields.ok_or(MALFORMED)?;
        next_delta = fields.offset_delta + 1;
        visit(fields);
    }
    Ok(())
}

/// Verifies that `plain` contains exactly the records that the header announces. If `needs_keys` is set,
/// every record must also have a key.
pub fn verify(header: &Header, plain: &[u8], needs_keys: bool) -> Result<(), BatchError> {
    verified_max_timestamp(header, plain, needs_keys).map(drop)
}

/// Verifies the records like [`verify`], and returns their highest timestamp.
pub fn verified_max_timestamp(
    header: &Header,
    mut plain: &[u8],
    needs_keys: bool,
) -> Result<i64, BatchError> {
    let mut max_timestamp = i64::MIN;
    for offset_delta in 0..header.count {
        let fields = take(&mut plain, header, |_, _| ()).filter(|fields| fields.offset_delta == offset_delta);
        let fields = fields.ok_or(MALFORMED)?;
        if needs_keys && fields.key.is_none() {
            return Err(BatchError::Invalid("every record in a compacted topic must have a key"));
        }
        max_timestamp = max_timestamp.max(fields.timestamp);
    }
    if plain.is_empty() { Ok(max_timestamp) } else { Err(MALFORMED) }
}

/// Returns the bytes of the records at these sorted offset deltas and their latest timestamp, or `None` if one is missing.
pub(super) fn retain(header: &Header, mut plain: &[u8], kept: &[u32]) -> Option<(Bytes, i64)> {
    let mut out = BytesMut::new();
    let mut max_timestamp = i64::MIN;
    for offset_delta in kept {
        loop {
            let before = plain;
            let fields = take(&mut plain, header, |_, _| ())?;
            if fields.offset_delta == *offset_delta {
                out.put_slice(&before[..before.len() - plain.len()]);
                max_timestamp = max_timestamp.max(fields.timestamp);
                break;
            }
        }
    }
    Some((out.freeze(), max_timestamp))
}

/// A [`Record`] without its headers, which borrows from its batch.
pub struct Fields<'a> {
    /// The record's offset relative to the batch's base offset.
    pub offset_delta: u32,
    /// The timestamp in milliseconds since the Unix epoch, or -1 if the record has none.
    pub timestamp: i64,
    /// The record's key, or `None` if it is null.
    pub key: Option<&'a [u8]>,
    /// The record's value, or `None` for a tombstone.
    pub value: Option<&'a [u8]>,
}

fn take<'a>(
    rest: &mut &'a [u8],
    header: &Header,
    mut on_header: impl FnMut(&'a [u8], Option<&'a [u8]>),
) -> Option<Fields<'a>> {
    let record = &mut take_bytes(rest)??.get(1..)?;
    let created = header.base_timestamp.wrapping_add(take_number(record)?);
    let timestamp = if header.is_append_time { header.max_timestamp } else { created };
    let offset_delta = u32::try_from(take_number(record)?).ok()?;
    let key = take_bytes(record)?;
    let value = take_bytes(record)?;
    for _ in 0..take_number(record).filter(|count| (0..=HEADERS_MAX).contains(count))? {
        on_header(take_bytes(record)??, take_bytes(record)?);
    }
    record.is_empty().then_some(Fields { offset_delta, timestamp, key, value })
}

/// Reads a zigzag varint. Every produced record has six of them, and nearly all have one or two bytes.
#[inline(always)]
fn take_number(rest: &mut &[u8]) -> Option<i64> {
    let (zigzag, after) = match *rest {
        [low @ 0..0x80, after @ ..] => (u64::from(*low), after),
        [low, high @ 0..0x80, after @ ..] => (u64::from(*low & 0x7f) | (u64::from(*high) << 7), after),
        mut long => (decode_varint(&mut long).ok()?, long),
    };
    *rest = after;
    Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

/// Reads a length-prefixed byte string. Returns `Some(None)` for null, and `None` if the input is malformed.
#[inline(always)]
fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match take_number(rest)? {
        -1 => Some(None),
        length => rest.split_off(..usize::try_from(length).ok()?).map(Some),
    }
}

impl Record {
    /// Returns an upper bound of the record's encoded size in a batch.
    pub fn bytes_max(&self) -> usize {
        const NUMBERS_BYTES: usize = 32;
        NUMBERS_BYTES + self.parts().map(sized_len).sum::<usize>()
    }

    pub(super) fn write(&self, base_timestamp: i64, out: &mut BytesMut) {
        let deltas = [self.timestamp.wrapping_sub(base_timestamp), self.offset_delta.into()];
        let count = self.headers.len() as i64;
        let numbers: usize = deltas.into_iter().chain([count]).map(number_len).sum();
        put_number((1 + numbers + self.parts().map(sized_len).sum::<usize>()) as i64, out);
        out.put_u8(0);
        for delta in deltas {
            put_number(delta, out);
        }
        for part in self.parts().take(2) {
            put_bytes(part, out);
        }
        put_number(count, out);
        for part in self.parts().skip(2) {
            put_bytes(part, out);
        }
    }

    /// Iterates over the key, the value, and then each header's name and value.
    fn parts(&self) -> impl Iterator<Item = Option<&Bytes>> {
        let headers = self.headers.iter().flat_map(|(name, value)| [Some(name), value.as_ref()]);
        [self.key.as_ref(), self.value.as_ref()].into_iter().chain(headers)
    }
}

fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

fn number_len(number: i64) -> usize {
    encoded_len_varint(zigzag(number))
}

fn sized_len(part: Option<&Bytes>) -> usize {
    part.map_or(1, |bytes| number_len(bytes.len() as i64) + bytes.len())
}

fn put_number(number: i64, out: &mut BytesMut) {
    encode_varint(zigzag(number), out);
}

fn put_bytes(part: Option<&Bytes>, out: &mut BytesMut) {
    put_number(part.map_or(-1, |bytes| bytes.len() as i64), out);
    out.put_slice(part.map_or(&[], |bytes| bytes));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_every_length_are_read_back_and_refused_when_cut_off() {
        for number in (-9_000..9_000).chain([1 << 20, i64::MIN, i64::MAX]) {
            let mut out = BytesMut::new();
            put_number(number, &mut out);
            assert_eq!(take_number(&mut &out[..out.len() - 1]), None);
            out.put_u8(7);
            let mut rest = &out[..];
            assert_eq!(take_number(&mut rest), Some(number));
            assert_eq!(rest, [7]);
        }
    }
}
