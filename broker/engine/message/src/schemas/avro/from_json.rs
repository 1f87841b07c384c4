//! Encodes a JSON value in Avro's binary encoding.

use magnetar_common::text::from_hex;
use prost::encoding::encode_varint;
use serde_json::{Map, Value};

use super::parse::{Field, Id, Primitive, Schema, Type};
use super::to_json::DEPTH_MAX;
use crate::schemas::error::EncodeError;

/// Maximum work for one value, counted as nested values plus the bytes of their strings and names. A schema
/// may have thousands of symbols or branches to search for each value.
const WORK_MAX: usize = 4_000_000;

/// Encodes a JSON value with an Avro schema. The error names the field that does not match the schema.
pub(in crate::schemas) fn from_json(schema: &Schema, value: &Value) -> Result<Vec<u8>, EncodeError> {
    let mut writer = Writer { schema, out: Vec::new(), work: 0 };
    writer.value(schema.root, value, DEPTH_MAX)?;
    Ok(writer.out)
}

struct Writer<'a> {
    schema: &'a Schema,
    out: Vec<u8>,
    work: usize,
}

impl Writer<'_> {
    fn value(&mut self, of: Id, value: &Value, depth: u32) -> Result<(), EncodeError> {
        self.work += 1 + value.as_str().map_or(0, str::len);
        let depth = depth.checked_sub(1).filter(|_| self.work < WORK_MAX).ok_or(EncodeError::TooLarge)?;
        match (self.schema.get(of), value) {
            (Type::Primitive(primitive), _) => {
                let wrong = || EncodeError::expected(format!("a value of type {primitive:?}").to_lowercase());
                self.primitive(*primitive, value).ok_or_else(wrong)?;
            }
            (Type::Enum(_, symbols), _) => {
                self.work += symbols.len();
                let index = symbols.iter().position(|symbol| value == symbol);
                self.long(index.ok_or_else(|| EncodeError::expected("a symbol of the enum"))? as i64);
            }
            (Type::Fixed { size, .. }, _) => {
                let bytes = value.as_str().and_then(from_hex).filter(|bytes| bytes.len() as u64 == *size);
                self.out.extend(
                    bytes.ok_or_else(|| EncodeError::expected(format!("a hex string of {size} bytes")))?,
                );
            }
            (Type::Union(branches), _) => self.union(branches, value, depth)?,
            (Type::Array(of), Value::Array(items)) => {
                self.block(*of, items.iter().map(|item| (None, item)), depth)?
            }
            (Type::Map(of), Value::Object(items)) => {
                self.block(*of, items.iter().map(|(key, item)| (Some(key), item)), depth)?
            }
            (Type::Record { fields, .. }, Value::Object(values)) => self.record(fields, values, depth)?,
            (Type::Array(_), _) => return Err(EncodeError::expected("a list")),
            (Type::Map(_) | Type::Record { .. }, _) => return Err(EncodeError::expected("an object")),
        }
        Ok(())
    }

    fn union(&mut self, branches: &[Id], value: &Value, depth: u32) -> Result<(), EncodeError> {
        let schema = self.schema;
        let is_named = !value.is_null() && self.schema.is_ambiguous(branches);
        for (index, branch) in (0..).zip(branches) {
            let name = schema.name(*branch);
            self.work += name.len();
            let found = if is_named {
                value.get(name)
            } else {
                (schema.is_null(*branch) == value.is_null()).then_some(value)
            };
            if let Some(value) = found {
                self.long(index);
                return self.value(*branch, value, depth);
            }
        }
        Err(EncodeError::expected(r#"a branch of the union, such as {"string": "a"},"#))
    }

    fn record(
        &mut self,
        fields: &[Field],
        values: &Map<String, Value>,
        depth: u32,
    ) -> Result<(), EncodeError> {
        for Field { name, of, .. } in fields {
            self.work += name.len();
            let value = values.get(name).ok_or_else(|| EncodeError::MissingField(name.clone()))?;
            self.value(*of, value, depth)
                .map_err(|error| EncodeError::InField { name: name.clone(), error: Box::new(error) })?;
        }
        if values.len() > fields.len() { Err(EncodeError::UnknownField) } else { Ok(()) }
    }

    fn block<'v>(
        &mut self,
        of: Id,
        items: impl ExactSizeIterator<Item = (Option<&'v String>, &'v Value)>,
        depth: u32,
    ) -> Result<(), EncodeError> {
        if items.len() > 0 {
            self.long(items.len() as i64);
        }
        for (key, item) in items {
            key.inspect(|key| self.sized(key.as_bytes()));
            self.value(of, item, depth)?;
        }
        self.long(0);
        Ok(())
    }

    fn primitive(&mut self, of: Primitive, value: &Value) -> Option<()> {
        let float = || {
            value.as_f64().or_else(|| value.as_str()?.parse().ok().filter(|number: &f64| !number.is_finite()))
        };
        match of {
            Primitive::Null => value.as_null()?,
            Primitive::Boolean => self.out.push(value.as_bool()?.into()),
            Primitive::Int => self.long(i32::try_from(value.as_i64()?).ok()?.into()),
            Primitive::Long => self.long(value.as_i64()?),
            Primitive::Float => self.out.extend((float()? as f32).to_le_bytes()),
            Primitive::Double => self.out.extend(float()?.to_le_bytes()),
            Primitive::Bytes => self.sized(&from_hex(value.as_str()?)?),
            Primitive::String => self.sized(value.as_str()?.as_bytes()),
        }
        Some(())
    }

    fn sized(&mut self, bytes: &[u8]) {
        self.work += bytes.len();
        self.long(bytes.len() as i64);
        self.out.extend(bytes);
    }

    fn long(&mut self, number: i64) {
        encode_varint((number << 1 ^ number >> 63) as u64, &mut self.out);
    }
}
