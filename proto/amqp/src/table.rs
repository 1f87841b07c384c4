//! Converts field tables to JSON and back. JSON does not keep the width of a number, so two tables that RabbitMQ
//! considers equivalent are equal as JSON.

use amq_protocol::types::parsing::parse_field_table;
use serde_json::{Map, Value as Json};

use crate::{Malformed, ShortString, Table, Value};

/// Decodes the fields of a table that has no length prefix, as in the login mechanism AMQPLAIN.
pub fn decode_fields(fields: &[u8]) -> Result<Table, Malformed> {
    let prefixed = [&(fields.len() as u32).to_be_bytes(), fields].concat();
    Ok(parse_field_table(&prefixed[..]).map_err(|_| Malformed("a table"))?.1)
}

pub fn to_json(table: &Table) -> Map<String, Json> {
    table.into_iter().map(|(name, value)| (name.to_string(), value_to_json(value))).collect()
}

pub fn value_to_json(value: &Value) -> Json {
    match value {
        Value::Boolean(flag) => (*flag).into(),
        Value::ShortShortInt(number) => (*number).into(),
        Value::ShortShortUInt(number) => (*number).into(),
        Value::ShortInt(number) => (*number).into(),
        Value::ShortUInt(number) => (*number).into(),
        Value::LongInt(number) => (*number).into(),
        Value::LongUInt(number) => (*number).into(),
        Value::LongLongInt(number) => (*number).into(),
        Value::Timestamp(seconds) => (*seconds).into(),
        Value::Float(number) => (*number).into(),
        Value::Double(number) => (*number).into(),
        Value::DecimalValue(decimal) => (f64::from(decimal.value) / 10_f64.powi(decimal.scale.into())).into(),
        Value::ShortString(text) => text.as_str().into(),
        Value::LongString(text) => String::from_utf8_lossy(text.as_bytes()).into(),
        Value::ByteArray(bytes) => String::from_utf8_lossy(bytes.as_slice()).into(),
        Value::FieldArray(items) => items.into_iter().map(value_to_json).collect(),
        Value::FieldTable(table) => to_json(table).into(),
        Value::Void => Json::Null,
    }
}

/// Converts a JSON object. Names are cut to 255 bytes.
pub fn from_json(object: &Map<String, Json>) -> Table {
    let mut table = Table::default();
    for (name, value) in object {
        table.insert(ShortString::truncated(name), value_from_json(value));
    }
    table
}

fn value_from_json(value: &Json) -> Value {
    match value {
        Json::Null => Value::Void,
        Json::Bool(flag) => Value::Boolean(*flag),
        Json::Number(number) => match number.as_i64() {
            Some(whole) => Value::LongLongInt(whole),
            None => Value::Double(number.as_f64().unwrap_or_default()),
        },
        Json::String(string) => text(string),
        Json::Array(items) => Value::FieldArray(Vec::from_iter(items.iter().map(value_from_json)).into()),
        Json::Object(object) => Value::FieldTable(from_json(object)),
    }
}

pub fn text(text: &str) -> Value {
    Value::LongString(text.into())
}

/// Returns the value if it is a string of valid UTF-8.
pub fn as_text(value: &Value) -> Option<&str> {
    match value {
        Value::LongString(text) => std::str::from_utf8(text.as_bytes()).ok(),
        _ => None,
    }
}
