//! Compresses and decompresses Pulsar payloads and the records of Kafka batches.

use std::io::{Read, Write};

use bytes::Bytes;
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use flate2::write::{GzEncoder, ZlibEncoder};
use magnetar_proto_kafka_batch::batch::Codec;
use magnetar_proto_pulsar::api::CompressionType;

use super::expansion::Expansion;

/// Maximum decompressed size of a payload. No client builds a batch of more than a few MiB.
pub const INFLATED_BYTES_MAX: usize = 64 << 20;

/// The cost that is charged for setting up a decoder. It exceeds the inline limit, which keeps all
/// decompression off the threads that serve clients.
const DECODER_BYTES: usize = Expansion::INLINE_BYTES + 1;

/// Decompresses a Pulsar payload like [`inflate_within`], with the highest expansion limit.
pub fn inflate(compression: CompressionType, payload: &Bytes, size: u32) -> Option<Bytes> {
    inflate_within(compression, payload, size, &mut Expansion::largest())
}

/// Decompresses a Pulsar payload to the `size` that its metadata states. Returns `None` if it is damaged, has another size, or is
/// too large.
pub(super) fn inflate_within(
    compression: CompressionType,
    payload: &Bytes,
    size: u32,
    expansion: &mut Expansion,
) -> Option<Bytes> {
    let size = size as usize;
    if compression != CompressionType::None {
        if size > INFLATED_BYTES_MAX {
            expansion.exceed();
        }
        expansion.take(DECODER_BYTES + size)?;
    }
    let plain = match compression {
        CompressionType::None => return Some(payload.clone()),
        CompressionType::Lz4 => lz4_flex::block::decompress(payload, size).ok()?,
        CompressionType::Zlib => {
            let mut plain = Vec::new();
            ZlibDecoder::new(&payload[..]).take(size as u64 + 1).read_to_end(&mut plain).ok()?;
            plain
        }
        CompressionType::Zstd => zstd::bulk::decompress(payload, size).ok()?,
        CompressionType::Snappy => {
            snap::raw::decompress_len(payload).ok().filter(|len| *len <= size)?;
            snap::raw::Decoder::new().decompress_vec(payload).ok()?
        }
    };
    (plain.len() == size).then(|| plain.into())
}

/// Decompresses the records of a Kafka batch. Returns `None` if they are damaged or too large.
pub(super) fn inflate_records(codec: Codec, packed: Bytes, expansion: &mut Expansion) -> Option<Bytes> {
    if codec != Codec::None {
        expansion.take(DECODER_BYTES)?;
    }
    let reader: Box<dyn Read> = match codec {
        Codec::None => return Some(packed),
        Codec::Snappy => return inflate_snappy(&packed, expansion),
        Codec::Gzip => Box::new(MultiGzDecoder::new(&packed[..])),
        Codec::Lz4 => Box::new(lz4_flex::frame::FrameDecoder::new(&packed[..])),
        Codec::Zstd => Box::new(zstd::stream::read::Decoder::with_buffer(&packed[..]).ok()?),
    };
    let bytes_max = expansion.left().min(INFLATED_BYTES_MAX);
    let mut plain = Vec::new();
    let read = reader.take(bytes_max as u64 + 1).read_to_end(&mut plain);
    if plain.len() > bytes_max {
        expansion.exceed();
    }
    expansion.take(plain.len())?;
    read.ok().map(|_| plain.into())
}

/// Compresses the records of a batch that was produced with `codec`. Gzip replaces Snappy and LZ4, whose
/// framing differs between clients. Returns `None` if the compressor fails.
pub(super) fn deflate_records(codec: Codec, plain: Bytes) -> Option<(Codec, Bytes)> {
    match codec {
        Codec::None => Some((codec, plain)),
        Codec::Zstd => Some((codec, deflate(CompressionType::Zstd, plain)?)),
        Codec::Gzip | Codec::Snappy | Codec::Lz4 => {
            let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(&plain).ok()?;
            Some((Codec::Gzip, encoder.finish().ok()?.into()))
        }
    }
}

/// Decompresses Snappy data in either framing. Java clients write a magic number, two versions and
/// length-prefixed blocks; other clients write one bare block.
fn inflate_snappy(packed: &[u8], expansion: &mut Expansion) -> Option<Bytes> {
    let mut plain = Vec::new();
    let mut add = |block: &[u8]| {
        let start = plain.len();
        let size = snap::raw::decompress_len(block).ok()?;
        if start + size > INFLATED_BYTES_MAX {
            expansion.exceed();
        }
        expansion.take(size)?;
        plain.resize(start + size, 0);
        snap::raw::Decoder::new().decompress(block, &mut plain[start..]).ok().map(drop)
    };
    match packed.strip_prefix(b"\x82SNAPPY\0") {
        None => add(packed)?,
        Some(framed) => {
            let mut rest = framed.get(8..)?;
            while let Some((length, behind)) = rest.split_first_chunk() {
                let block;
                (block, rest) = behind.split_at_checked(u32::from_be_bytes(*length) as usize)?;
                add(block)?;
            }
        }
    }
    Some(plain.into())
}

/// Compresses a Pulsar payload. Returns `None` if the compressor fails, which is not expected to happen.
pub fn deflate(compression: CompressionType, plain: Bytes) -> Option<Bytes> {
    let compressed = match compression {
        CompressionType::None => return Some(plain),
        CompressionType::Lz4 => lz4_flex::block::compress(&plain),
        CompressionType::Zlib => {
            let mut encoder = ZlibEncoder::new(Vec::new(), flate2::Compression::default());
            encoder.write_all(&plain).ok()?;
            encoder.finish().ok()?
        }
        CompressionType::Zstd => zstd::bulk::compress(&plain, zstd::DEFAULT_COMPRESSION_LEVEL).ok()?,
        CompressionType::Snappy => snap::raw::Encoder::new().compress_vec(&plain).ok()?,
    };
    Some(compressed.into())
}

#[cfg(test)]
mod tests {
    use CompressionType::{Lz4, None, Snappy, Zlib, Zstd};

    use super::*;

    #[test]
    fn compression_round_trips() {
        let plain = Bytes::from("so much of the same, so much of the same, ".repeat(100));
        for compression in [None, Lz4, Zlib, Zstd, Snappy] {
            let small = deflate(compression, plain.clone()).expect("compressed");
            assert!(compression == None || small.len() < plain.len() / 4, "{compression:?}");
            assert_eq!(inflate(compression, &small, plain.len() as u32), Some(plain.clone()));
        }
    }

    #[test]
    fn a_payload_with_a_wrong_declared_size_is_rejected() {
        let plain = Bytes::from(vec![7; 100_000]);
        for compression in [Lz4, Zlib, Zstd, Snappy] {
            let bomb = deflate(compression, plain.clone()).expect("compressed");
            for size in [0, 99_999, u32::MAX] {
                assert_eq!(inflate(compression, &bomb, size), Option::None, "{compression:?} {size}");
            }
            assert_eq!(inflate(compression, &Bytes::from_static(b"nonsense"), 20), Option::None);
        }
    }
}
