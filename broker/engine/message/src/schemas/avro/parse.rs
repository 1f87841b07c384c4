//! Parses the JSON of an Avro schema into a graph of types, in which references by name are resolved.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use crate::schemas::error::DefinitionError;

/// The index of a type within its schema.
pub(super) type Id = usize;

/// Maximum number of types in one schema. Schemas come from clients, so their size must be bounded.
const TYPES_MAX: usize = 20_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Primitive {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes,
    String,
}

impl Primitive {
    pub(super) fn parse(name: &str) -> Option<Primitive> {
        Some(match name {
            "null" => Primitive::Null,
            "boolean" => Primitive::Boolean,
            "int" => Primitive::Int,
            "long" => Primitive::Long,
            "float" => Primitive::Float,
            "double" => Primitive::Double,
            "bytes" => Primitive::Bytes,
            "string" => Primitive::String,
            _ => return None,
        })
    }
}

/// The name and aliases of a record, enum or fixed type.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct Names {
    /// The name without its namespace.
    pub(super) simple: String,
    pub(super) full: String,
    /// The type's aliases, as full names.
    pub(super) aliases: Vec<String>,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) aliases: Vec<String>,
    pub(super) of: Id,
    pub(super) has_default: bool,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Type {
    Primitive(Primitive),
    Array(Id),
    Map(Id),
    Union(Vec<Id>),
    /// An enum type, with its names and its symbols.
    Enum(Names, Vec<String>),
    Fixed {
        names: Names,
        size: u64,
    },
    Record {
        names: Names,
        fields: Vec<Field>,
    },
}

/// A parsed Avro schema.
#[derive(Debug)]
pub(in crate::schemas) struct Schema {
    types: Vec<Type>,
    pub(super) root: Id,
    /// The enums that have a default for unknown symbols.
    pub(super) lenient_enums: HashSet<Id>,
}

impl Schema {
    /// Parses the JSON of an Avro schema.
    pub(in crate::schemas) fn parse(text: &[u8]) -> Result<Schema, DefinitionError> {
        Schema::parse_with(&read_json(text)?, &[])
    }

    /// Parses a schema that may use the named types of other schemas.
    pub(in crate::schemas) fn parse_with(json: &Value, others: &[Value]) -> Result<Schema, DefinitionError> {
        let mut parser = Parser::default();
        for other in others {
            parser.parse(other, "")?;
        }
        let root = parser.parse_root(json)?;
        let lenient = parser.definitions.iter().filter(|(_, definition)| definition.contains_key("default"));
        Ok(Schema { lenient_enums: lenient.map(|(id, _)| *id).collect(), types: parser.types, root })
    }

    /// Checks the specification's rules for names and unions, which Pulsar does not enforce.
    pub(in crate::schemas) fn check_strictly(&self) -> Result<(), DefinitionError> {
        let is_name = |name: &str| {
            name.starts_with(|first: char| first.is_alphabetic() || first == '_')
                && name.chars().all(|character| character.is_alphanumeric() || character == '_')
        };
        for of in &self.types {
            let (own, members) = match of {
                Type::Enum(names, symbols) => (names.simple.as_str(), symbols.clone()),
                Type::Record { names, fields } => {
                    (names.simple.as_str(), fields.iter().map(|field| field.name.clone()).collect())
                }
                Type::Union(branches) => {
                    let names =
                        HashSet::<String>::from_iter(branches.iter().map(|branch| self.name(*branch)));
                    if names.len() < branches.len() || names.contains("union") {
                        return Err(DefinitionError::Malformed(
                            "a union must not contain a union, or a type twice",
                        ));
                    }
                    continue;
                }
                _ => continue,
            };
            let mut seen = HashSet::new();
            let invalid =
                members.iter().map(String::as_str).find(|name| !is_name(name) || !seen.insert(*name));
            if let Some(name) = invalid.or((!is_name(own)).then_some(own)) {
                return Err(DefinitionError::InvalidName(name.into()));
            }
        }
        Ok(())
    }

    /// Checks that the schema is well-formed. A schema whose only fault is having too many types for
    /// [`Self::parse`] is accepted.
    pub(in crate::schemas) fn check(text: &[u8]) -> Result<(), DefinitionError> {
        let json = read_json(text)?;
        let mut parser = Parser::default();
        match parser.parse_root(&json) {
            Err(error) if parser.types.len() < TYPES_MAX => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns whether a JSON value of this union must name its branch, because the union has more than null
    /// and one other type.
    pub(super) fn is_ambiguous(&self, branches: &[Id]) -> bool {
        branches.len() > 2 || branches.iter().filter(|branch| !self.is_null(**branch)).count() > 1
    }

    pub(super) fn is_null(&self, id: Id) -> bool {
        matches!(self.get(id), Type::Primitive(Primitive::Null))
    }

    /// Returns the name that Avro's JSON encoding uses for this type as a branch of a union.
    pub(super) fn name(&self, id: Id) -> String {
        match self.get(id) {
            Type::Primitive(primitive) => format!("{primitive:?}").to_lowercase(),
            Type::Array(_) => "array".into(),
            Type::Map(_) => "map".into(),
            Type::Union(_) => "union".into(),
            Type::Enum(names, _) | Type::Fixed { names, .. } | Type::Record { names, .. } => {
                names.full.clone()
            }
        }
    }

    pub(super) fn get(&self, id: Id) -> &Type {
        &self.types[id]
    }
}

fn read_json(text: &[u8]) -> Result<Value, DefinitionError> {
    serde_json::from_slice(text).map_err(DefinitionError::Json)
}

#[derive(Default)]
struct Parser<'a> {
    types: Vec<Type>,
    /// The ids of the named types, by full name.
    named: HashMap<String, Id>,
    /// The JSON of each named type that has been defined so far. A name may be used before its definition, as
    /// in Avro 1.12.
    definitions: HashMap<Id, &'a Map<String, Value>>,
}

impl<'a> Parser<'a> {
    fn parse_root(&mut self, json: &'a Value) -> Result<Id, DefinitionError> {
        let root = self.parse(json, "")?;
        let undefined = self.named.iter().filter(|(_, id)| !self.definitions.contains_key(id));
        match undefined.map(|(name, _)| name).min() {
            Some(name) => Err(DefinitionError::UndefinedType(name.clone())),
            None => Ok(root),
        }
    }

    fn push(&mut self, of: Type) -> Result<Id, DefinitionError> {
        if self.types.len() >= TYPES_MAX {
            return Err(DefinitionError::TooManyTypes { max: TYPES_MAX });
        }
        self.types.push(of);
        Ok(self.types.len() - 1)
    }

    fn parse(&mut self, json: &'a Value, namespace: &str) -> Result<Id, DefinitionError> {
        match json {
            Value::String(name) => self.named(name, namespace),
            Value::Array(branches) => {
                let branches = branches.iter().map(|branch| self.parse(branch, namespace));
                let branches = branches.collect::<Result<Vec<Id>, _>>()?;
                self.push(Type::Union(branches))
            }
            Value::Object(object) => match object.get("type") {
                Some(Value::String(kind)) => self.complex(kind, object, namespace),
                // Some tools wrap a type in an extra object.
                Some(nested) => self.parse(nested, namespace),
                None => Err(DefinitionError::Missing("type")),
            },
            other => Err(DefinitionError::NotAType(other.clone())),
        }
    }

    fn named(&mut self, name: &str, namespace: &str) -> Result<Id, DefinitionError> {
        if let Some(primitive) = Primitive::parse(name) {
            return self.push(Type::Primitive(primitive));
        }
        let known = self.named.get(&full_name(name, namespace)).or_else(|| self.named.get(name));
        match known {
            Some(id) => Ok(*id),
            None => self.reserve(full_name(name, namespace)),
        }
    }

    /// Returns the id of a named type, and allocates it if needed. The slot holds a null type until the
    /// definition is parsed.
    fn reserve(&mut self, full_name: String) -> Result<Id, DefinitionError> {
        if let Some(id) = self.named.get(&full_name) {
            return Ok(*id);
        }
        let id = self.push(Type::Primitive(Primitive::Null))?;
        self.named.insert(full_name, id);
        Ok(id)
    }

    fn complex(
        &mut self,
        kind: &str,
        object: &'a Map<String, Value>,
        namespace: &str,
    ) -> Result<Id, DefinitionError> {
        match kind {
            "array" => {
                let items = self.parse(member(object, "items")?, namespace)?;
                self.push(Type::Array(items))
            }
            "map" => {
                let values = self.parse(member(object, "values")?, namespace)?;
                self.push(Type::Map(values))
            }
            "enum" | "fixed" | "record" | "error" => self.define(kind, object, namespace),
            // A logical type is treated as its underlying type.
            name => self.named(name, namespace),
        }
    }

    /// Parses the definition of a named type. The name is registered before the fields are parsed, so that a
    /// record can refer to itself. An identical definition may be repeated.
    fn define(
        &mut self,
        kind: &str,
        object: &'a Map<String, Value>,
        namespace: &str,
    ) -> Result<Id, DefinitionError> {
        let names = names(object, namespace)?;
        let id = self.reserve(names.full.clone())?;
        match self.definitions.insert(id, object) {
            Some(earlier) if earlier == object => return Ok(id),
            Some(_) => return Err(DefinitionError::DuplicateType(names.full)),
            None => {}
        }
        self.types[id] = match kind {
            "enum" => Type::Enum(names, strings(member(object, "symbols")?)),
            "fixed" => {
                let size = member(object, "size")?.as_u64().ok_or(DefinitionError::Malformed(
                    "the size of a fixed type must be a non-negative integer",
                ))?;
                Type::Fixed { names, size }
            }
            _ => self.record(object, names)?,
        };
        Ok(id)
    }

    fn record(&mut self, object: &'a Map<String, Value>, names: Names) -> Result<Type, DefinitionError> {
        let inner = names.full.rsplit_once('.').map_or("", |(namespace, _)| namespace).to_owned();
        let declared = member(object, "fields")?
            .as_array()
            .ok_or(DefinitionError::Malformed("the fields of a record must be a list"))?;
        let mut fields = Vec::with_capacity(declared.len());
        for field in declared {
            let field = field
                .as_object()
                .ok_or(DefinitionError::Malformed("each field of a record must be an object"))?;
            fields.push(Field {
                name: text(field, "name")?.to_owned(),
                aliases: field.get("aliases").map(strings).unwrap_or_default(),
                of: self.parse(member(field, "type")?, &inner)?,
                has_default: field.contains_key("default"),
            });
        }
        Ok(Type::Record { names, fields })
    }
}

fn member<'a>(object: &'a Map<String, Value>, name: &'static str) -> Result<&'a Value, DefinitionError> {
    object.get(name).ok_or(DefinitionError::Missing(name))
}

fn text<'a>(object: &'a Map<String, Value>, name: &'static str) -> Result<&'a str, DefinitionError> {
    member(object, name)?.as_str().ok_or(DefinitionError::NotAString(name))
}

fn strings(value: &Value) -> Vec<String> {
    let list = value.as_array().into_iter().flatten();
    list.filter_map(|text| text.as_str().map(str::to_owned)).collect()
}

pub(super) fn full_name(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() { name.to_owned() } else { format!("{namespace}.{name}") }
}

fn names(object: &Map<String, Value>, namespace: &str) -> Result<Names, DefinitionError> {
    let name = text(object, "name")?;
    let namespace = object.get("namespace").and_then(Value::as_str).unwrap_or(namespace);
    let full = full_name(name, namespace);
    let simple = full.rsplit('.').next().unwrap_or(name).to_owned();
    let aliases = object.get("aliases").map(strings).unwrap_or_default();
    let aliases = aliases.iter().map(|alias| full_name(alias, namespace)).collect();
    Ok(Names { simple, full, aliases })
}
