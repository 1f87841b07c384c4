//! The records of a batch, once decompressed. All numbers are zigzag varints, and a length of -1 is null.
//!
//! ```text
//! length | attributes i8 | timestampDelta | offsetDelta | key | value | count | count x (name | value)
//! ```
//! Every produced record is walked over here, without an allocation.

use bytes::{BufMut, Bytes, BytesMut};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::batch::{BatchError, Header};

/// A header of two bytes takes 64 once it is read.
const HEADERS_MAX: i64 = 1 << 16;

const MALFORMED: BatchError = BatchError::Invalid("a record is malformed");

/// One record. Its bytes are slices of the batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Its offset, from that of the batch on.
    pub offset_delta: u32,
    /// In ms since 1970; -1: none.
    pub timestamp: i64,
    /// No key is not an empty one.
    pub key: Option<Bytes>,
    /// `None` deletes the key in a compacted topic.
    pub value: Option<Bytes>,
    /// In order; a name may repeat.
    pub headers: Vec<(Bytes, Option<Bytes>)>,
}

/// The records in order. After an error nothing more comes.
pub fn read(header: &Header, plain: Bytes) -> impl Iterator<Item = Result<Record, BatchError>> + use<> {
    let (header, mut at) = (*header, Some(0));
    (0..header.count).map_while(move |offset_delta| {
        let (mut rest, mut headers) = (&plain[at.take()?..], Vec::new());
        let own = |part: &[u8]| plain.slice_ref(part);
        let fields = take(&mut rest, offset_delta, |name, value| headers.push((own(name), value.map(own))));
        at = fields.is_some().then_some(plain.len() - rest.len());
        Some(fields.ok_or(MALFORMED).map(|fields| Record {
            offset_delta,
            timestamp: match header.is_append_time {
                true => header.max_timestamp,
                false => header.base_timestamp.wrapping_add(fields.timestamp_delta),
            },
            key: fields.key.map(own),
            value: fields.value.map(own),
            headers,
        }))
    })
}

/// Whether these are exactly the records that the header announces; with `needs_keys`, each with a key.
pub fn verify(header: &Header, mut plain: &[u8], needs_keys: bool) -> Result<(), BatchError> {
    for offset_delta in 0..header.count {
        if take(&mut plain, offset_delta, |_, _| ()).ok_or(MALFORMED)?.key.is_none() && needs_keys {
            return Err(BatchError::Invalid("a compacted topic takes no record without a key"));
        }
    }
    if plain.is_empty() { Ok(()) } else { Err(MALFORMED) }
}

struct Fields<'a> {
    timestamp_delta: i64,
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
}

fn take<'a>(
    rest: &mut &'a [u8],
    offset_delta: u32,
    mut on_header: impl FnMut(&'a [u8], Option<&'a [u8]>),
) -> Option<Fields<'a>> {
    let record = &mut take_bytes(rest)??.get(1..)?;
    let timestamp_delta = take_number(record)?;
    take_number(record).filter(|delta| *delta == i64::from(offset_delta))?;
    let (key, value) = (take_bytes(record)?, take_bytes(record)?);
    for _ in 0..take_number(record).filter(|count| (0..=HEADERS_MAX).contains(count))? {
        on_header(take_bytes(record)??, take_bytes(record)?);
    }
    record.is_empty().then_some(Fields { timestamp_delta, key, value })
}

fn take_number(rest: &mut &[u8]) -> Option<i64> {
    let zigzag = decode_varint(rest).ok()?;
    Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

/// The inner `None` is null.
fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match take_number(rest)? {
        -1 => Some(None),
        length => rest.split_off(..usize::try_from(length).ok()?).map(Some),
    }
}

impl Record {
    /// What it takes in a batch, at most.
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
        deltas.into_iter().for_each(|delta| put_number(delta, out));
        self.parts().take(2).for_each(|part| put_bytes(part, out));
        put_number(count, out);
        self.parts().skip(2).for_each(|part| put_bytes(part, out));
    }

    /// Key, value, and the names and values of the headers.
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
