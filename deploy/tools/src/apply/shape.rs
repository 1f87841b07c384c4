//! Converts a value between the form that a file has, with units, and the form that the REST API has.

use std::net::IpAddr;
use std::sync::LazyLock;

use magnetar_common::text::did_you_mean;
use magnetar_common::topic_name::TopicName;
use serde_json::{Map, Value};

use crate::admin::LIMITS;
use crate::units;

const UNLIMITED: &str = "unlimited";
const TIME_UNITS: [(u64, &str); 5] =
    [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")];
const SIZE_UNITS: [(u64, &str); 5] =
    [(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B")];

pub(super) const BYTES: Shape = Shape::Size { unit_bytes: 1 };

#[derive(Clone, Copy)]
pub(super) enum Shape {
    Count,
    Integer,
    Flag,
    Text,
    Choice(&'static [&'static str]),
    Topic,
    Address,
    /// A duration, which is rounded up to the unit that the API has.
    Duration {
        unit_ms: u64,
    },
    Size {
        unit_bytes: u64,
    },
    /// A value, or "unlimited", for which the API has -1.
    OrUnlimited(&'static Shape),
    /// A list without an order.
    Set(&'static Shape),
    /// A table whose keys the user chooses.
    Map(&'static Shape),
    /// A table that the broker interprets, such as the arguments of a queue.
    Arguments,
    Fields(&'static [Field]),
    /// The limits of a tenant or a resource group, of which only the positive ones count.
    Limits,
}

#[derive(Clone, Copy)]
pub(super) struct Field {
    /// The name in the file.
    pub(super) key: &'static str,
    /// The name in the API.
    pub(super) property: &'static str,
    pub(super) shape: Shape,
    pub(super) absent: Absent,
}

/// The meaning of a key that the file lacks.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Absent {
    Required,
    Unset,
    /// The key has this value, which is written in JSON as the API has it.
    Is(&'static str),
}

/// An invalid value in a file.
#[derive(Debug)]
pub(super) struct Mistake {
    /// The keys and indexes that lead to the value.
    pub(super) path: Vec<String>,
    pub(super) message: String,
}

static LIMIT_FIELDS: LazyLock<Vec<Field>> = LazyLock::new(|| {
    let shape = |key: &str| Shape::OrUnlimited(if key.contains("byte") { &BYTES } else { &Shape::Count });
    LIMITS.iter().map(|(key, property, _)| Field::new(key, property, shape(key))).collect()
});

impl Mistake {
    pub(super) fn new(message: impl ToString) -> Mistake {
        Mistake { path: Vec::new(), message: message.to_string() }
    }

    pub(super) fn below(mut self, key: impl ToString) -> Mistake {
        self.path.insert(0, key.to_string());
        self
    }

    pub(super) fn unknown<'a>(what: &str, typed: &str, known: impl Iterator<Item = &'a str>) -> Mistake {
        let known = Vec::from_iter(known);
        let hint = did_you_mean(typed, known.iter().copied())
            .unwrap_or_else(|| format!("use one of {}", known.join(", ")));
        Mistake::new(format!("unknown {what} '{typed}'; {hint}"))
    }
}

impl Field {
    pub(super) const fn new(key: &'static str, property: &'static str, shape: Shape) -> Field {
        Field { key, property, shape, absent: Absent::Unset }
    }

    pub(super) const fn required(self) -> Field {
        Field { absent: Absent::Required, ..self }
    }

    pub(super) const fn or(self, json: &'static str) -> Field {
        Field { absent: Absent::Is(json), ..self }
    }

    pub(super) fn default(&self) -> Option<Value> {
        let Absent::Is(json) = self.absent else { return None };
        Some(serde_json::from_str(json).expect("a default is valid JSON"))
    }
}

/// Parses the keys that a table has, and returns them with their fields.
pub(super) fn parse_fields<'a>(
    fields: impl Iterator<Item = &'a Field> + Clone,
    value: &toml::Value,
) -> Result<Vec<(&'a Field, Value)>, Mistake> {
    let table = table(value)?;
    let mut parsed = Vec::new();
    for (key, value) in table {
        let Some(field) = fields.clone().find(|field| field.key == key) else {
            return Err(Mistake::unknown("key", key, fields.map(|field| field.key)).below(key));
        };
        parsed.push((field, field.shape.parse(value).map_err(|mistake| mistake.below(key))?));
    }
    match fields.into_iter().find(|field| field.absent == Absent::Required && !table.contains_key(field.key))
    {
        Some(field) => Err(Mistake::new(format!("the key '{}' is missing", field.key))),
        None => Ok(parsed),
    }
}

pub(super) fn table(value: &toml::Value) -> Result<&toml::Table, Mistake> {
    value.as_table().ok_or_else(|| Mistake::new("a table is expected"))
}

impl Shape {
    /// Returns the names in the API of the limits that a stored value sets.
    pub(super) fn set_limits(value: &Value) -> impl Iterator<Item = &'static str> {
        LIMIT_FIELDS.iter().map(|field| field.property).filter(|property| value[property].as_i64() > Some(0))
    }

    /// Converts a file's value to the form of the API.
    pub(super) fn parse(&self, value: &toml::Value) -> Result<Value, Mistake> {
        let expected = |what: &str| Mistake::new(format!("{what} is expected"));
        let text = || value.as_str().ok_or_else(|| expected("a text in quotes"));
        Ok(match *self {
            Shape::Count => value
                .as_integer()
                .filter(|number| *number >= 0)
                .ok_or_else(|| expected("a whole number from 0"))?
                .into(),
            Shape::Integer => value.as_integer().ok_or_else(|| expected("a whole number"))?.into(),
            Shape::Flag => value.as_bool().ok_or_else(|| expected("true or false"))?.into(),
            Shape::Text => text()?.into(),
            Shape::Choice(choices) if choices.contains(&text()?) => text()?.into(),
            Shape::Choice(choices) => {
                return Err(Mistake::unknown("value", text()?, choices.iter().copied()));
            }
            Shape::Topic => TopicName::regular(text()?).map_err(Mistake::new)?.as_str().into(),
            Shape::Address => text()?
                .parse::<IpAddr>()
                .map_err(|_| expected("an IP address"))?
                .to_canonical()
                .to_string()
                .into(),
            Shape::Duration { unit_ms } => {
                let ms = |text: &str| units::duration(text).map(|time| time.as_millis() as u64);
                amount(value, "\"30s\" or \"7d\"", ms, unit_ms)?
            }
            Shape::Size { unit_bytes } => amount(value, "\"512K\" or \"10GiB\"", units::bytes, unit_bytes)?,
            Shape::OrUnlimited(_)
                if value.as_integer() == Some(-1) || matches!(value.as_str(), Some(UNLIMITED | "-1")) =>
            {
                (-1).into()
            }
            Shape::OrUnlimited(shape) => shape.parse(value)?,
            Shape::Set(shape) => {
                let items =
                    value.as_array().ok_or_else(|| expected("a list in brackets"))?.iter().enumerate();
                items
                    .map(|(at, item)| shape.parse(item).map_err(|mistake| mistake.below(at)))
                    .collect::<Result<_, _>>()?
            }
            Shape::Map(shape) => {
                let mut entries = Map::new();
                for (key, value) in table(value)? {
                    entries.insert(key.clone(), shape.parse(value).map_err(|mistake| mistake.below(key))?);
                }
                entries.into()
            }
            Shape::Arguments => serde_json::to_value(table(value)?).map_err(Mistake::new)?,
            Shape::Fields(fields) => object(fields, value)?,
            Shape::Limits => object(&LIMIT_FIELDS, value)?,
        })
    }

    /// Converts a value of the API to the form of a file, or returns `None` if a file cannot express it. Values that mean
    /// the same get the same form.
    pub(super) fn show(&self, value: &Value) -> Option<Value> {
        // Some tools store numbers in quotes.
        let integer = value.as_i64().or_else(|| value.as_str()?.trim().parse().ok());
        let count = integer.and_then(|number| u64::try_from(number).ok());
        Some(match *self {
            Shape::Count => count?.into(),
            Shape::Integer => integer?.into(),
            Shape::Flag => value.as_bool()?.into(),
            Shape::Text | Shape::Address => value.as_str()?.into(),
            Shape::Choice(choices) => value.as_str().filter(|text| choices.contains(text))?.into(),
            Shape::Topic => {
                TopicName::regular(value.as_str()?).ok()?.as_str().trim_start_matches("persistent://").into()
            }
            Shape::Duration { unit_ms } => with_unit(count?.checked_mul(unit_ms)?, &TIME_UNITS).into(),
            Shape::Size { unit_bytes } => with_unit(count?.checked_mul(unit_bytes)?, &SIZE_UNITS).into(),
            Shape::OrUnlimited(_) if integer? < 0 => UNLIMITED.into(),
            Shape::OrUnlimited(shape) => shape.show(value)?,
            Shape::Set(shape) => {
                let mut items =
                    value.as_array()?.iter().map(|item| shape.show(item)).collect::<Option<Vec<_>>>()?;
                items.sort_by_cached_key(Value::to_string);
                items.dedup();
                items.into()
            }
            Shape::Map(shape) => {
                let entries =
                    value.as_object()?.iter().map(|(key, value)| Some((key.clone(), shape.show(value)?)));
                entries.collect::<Option<Map<_, _>>>()?.into()
            }
            Shape::Arguments => Some(value).filter(|value| value.is_object() && fits_toml(value))?.clone(),
            Shape::Fields(fields) => shown_fields(fields, value.as_object()?)?,
            Shape::Limits => {
                let mut limits = value.as_object()?.clone();
                limits.retain(|_, limit| limit.as_i64() > Some(0));
                shown_fields(&LIMIT_FIELDS, &limits)?
            }
        })
    }
}

/// Parses a size or a duration. Only zero may lack its unit.
fn amount(
    value: &toml::Value,
    example: &str,
    parse: impl Fn(&str) -> Result<u64, String>,
    unit: u64,
) -> Result<Value, Mistake> {
    if value.as_integer() == Some(0) || value.as_str() == Some("0") {
        return Ok(0.into());
    }
    let Some(text) = value.as_str().filter(|text| text.parse::<i64>().is_err()) else {
        return Err(Mistake::new(format!("a number with a unit is expected, such as {example}")));
    };
    let amount = parse(text).map_err(Mistake::new)?.div_ceil(unit);
    match amount.checked_mul(unit).map(i64::try_from) {
        Some(Ok(_)) => Ok(amount.into()),
        _ => Err(Mistake::new("the value is too large")),
    }
}

fn with_unit(amount: u64, units: &[(u64, &str)]) -> String {
    match units.iter().find(|(length, _)| amount > 0 && amount.is_multiple_of(*length)) {
        Some((length, unit)) => format!("{}{unit}", amount / length),
        None => "0".to_owned(),
    }
}

fn object(fields: &[Field], value: &toml::Value) -> Result<Value, Mistake> {
    let mut object =
        Map::from_iter(fields.iter().filter_map(|field| Some((field.property.to_owned(), field.default()?))));
    for (field, value) in parse_fields(fields.iter(), value)? {
        object.insert(field.property.to_owned(), value);
    }
    Ok(object.into())
}

fn shown_fields(fields: &[Field], object: &Map<String, Value>) -> Option<Value> {
    let mut shown = Map::new();
    for field in fields {
        match object.get(field.property).filter(|value| !value.is_null()) {
            None if field.absent == Absent::Required => return None,
            None => {}
            Some(value) => {
                let value = field.shape.show(value)?;
                if field.default().and_then(|default| field.shape.show(&default)).as_ref() != Some(&value) {
                    shown.insert(field.key.to_owned(), value);
                }
            }
        }
    }
    Some(shown.into())
}

fn fits_toml(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Number(number) => number.is_i64() || number.is_f64(),
        Value::Array(items) => items.iter().all(fits_toml),
        Value::Object(fields) => fields.values().all(fits_toml),
        Value::Bool(_) | Value::String(_) => true,
    }
}
