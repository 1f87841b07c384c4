//! Decodes a value from Avro's binary encoding to JSON. The schema and the bytes come from clients, so the
//! work must be bounded: every step writes output, and the output size is limited.

use std::io::Write;

use magnetar_common::text::hex;
use prost::encoding::decode_varint;
use serde::Serialize;

use super::parse::{Id, Primitive, Schema, Type};

/// Maximum nesting depth of a value. A record type may contain itself.
pub(super) const DEPTH_MAX: u32 = 100;

/// Writes an Avro value as JSON. Returns `None` if the bytes are not exactly one value of the schema, or if
/// `out` is full.
pub(in crate::schemas) fn to_json(schema: &Schema, bytes: &[u8], out: &mut dyn Write) -> Option<()> {
    let mut reader = Reader { schema, rest: bytes, out };
    reader.value(schema.root, DEPTH_MAX)?;
    reader.rest.is_empty().then_some(())
}

struct Reader<'a> {
    schema: &'a Schema,
    rest: &'a [u8],
    out: &'a mut dyn Write,
}

impl<'a> Reader<'a> {
    fn value(&mut self, of: Id, depth: u32) -> Option<()> {
        let depth = depth.checked_sub(1)?;
        match self.schema.get(of) {
            Type::Primitive(primitive) => self.primitive(*primitive),
            Type::Enum(_, symbols) => self.length().and_then(|index| self.write(symbols.get(index)?)),
            Type::Union(branches) => {
                let branch = *branches.get(self.length()?)?;
                if self.schema.is_null(branch) || !self.schema.is_ambiguous(branches) {
                    return self.value(branch, depth);
                }
                self.mark("{")?;
                self.write(self.schema.name(branch))?;
                self.mark(":")?;
                self.value(branch, depth)?;
                self.mark("}")
            }
            Type::Fixed { size, .. } => {
                self.take(usize::try_from(*size).ok()?).and_then(|bytes| self.write(hex(bytes)))
            }
            Type::Array(items) => self.blocks(["[", "]"], |reader| reader.value(*items, depth)),
            Type::Map(values) => self.blocks(["{", "}"], |reader| {
                reader.primitive(Primitive::String)?;
                reader.mark(":")?;
                reader.value(*values, depth)
            }),
            Type::Record { fields, .. } => {
                self.mark("{")?;
                for (number, field) in fields.iter().enumerate() {
                    self.mark(if number == 0 { "" } else { "," })?;
                    self.write(&field.name)?;
                    self.mark(":")?;
                    self.value(field.of, depth)?;
                }
                self.mark("}")
            }
        }
    }

    fn primitive(&mut self, of: Primitive) -> Option<()> {
        match of {
            Primitive::Null => self.mark("null"),
            Primitive::Boolean => self.array().and_then(|[byte]| self.write(byte != 0)),
            Primitive::Int | Primitive::Long => self.long().and_then(|number| self.write(number)),
            Primitive::Float => self.array().and_then(|bytes| self.float(f32::from_le_bytes(bytes))),
            Primitive::Double => self.array().and_then(|bytes| self.float(f64::from_le_bytes(bytes))),
            Primitive::Bytes => self.sized().and_then(|bytes| self.write(hex(bytes))),
            Primitive::String => self.sized().and_then(|bytes| self.write(str::from_utf8(bytes).ok()?)),
        }
    }

    /// Writes a floating-point number. NaN and infinity are written as strings, because JSON cannot represent
    /// them.
    fn float(&mut self, number: impl Serialize + Into<f64> + Copy) -> Option<()> {
        if number.into().is_finite() { self.write(number) } else { self.write(number.into().to_string()) }
    }

    fn blocks(&mut self, [open, close]: [&str; 2], item: impl Fn(&mut Self) -> Option<()>) -> Option<()> {
        self.mark(open)?;
        let mut comma = "";
        loop {
            let count = self.long()?;
            match count {
                0 => return self.mark(close),
                // A negative count is followed by the block's size in bytes, which is skipped.
                ..0 => _ = self.long()?,
                1.. => {}
            }
            for _ in 0..count.unsigned_abs() {
                self.mark(std::mem::replace(&mut comma, ","))?;
                item(self)?;
            }
        }
    }

    fn long(&mut self) -> Option<i64> {
        let zigzag = decode_varint(&mut self.rest).ok()?;
        Some((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
    }

    fn length(&mut self) -> Option<usize> {
        self.long()?.try_into().ok()
    }

    fn sized(&mut self) -> Option<&'a [u8]> {
        self.length().and_then(|length| self.take(length))
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.rest.split_off(..length)
    }

    fn mark(&mut self, text: &str) -> Option<()> {
        self.out.write_all(text.as_bytes()).ok()
    }

    fn write(&mut self, value: impl Serialize) -> Option<()> {
        serde_json::to_writer(&mut *self.out, &value).ok()
    }
}
