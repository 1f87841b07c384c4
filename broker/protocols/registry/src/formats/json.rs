//! Decides whether one JSON Schema accepts the data of another.
//!
//! The comparison is by structure, as in Confluent's registry. Most notably, adding a property to an object that allows
//! additional ones is incompatible, because older data may have that property with another type.

use std::collections::{HashMap, HashSet};

use regex::RegexBuilder;
use serde_json::{Map, Value};

const TYPES: [&str; 7] = ["null", "boolean", "integer", "number", "string", "array", "object"];

/// The keywords from which the type of a schema without one is taken.
const KEYWORDS: [(&str, &[&str]); 4] = [
    (
        "array",
        &[
            "items",
            "prefixItems",
            "additionalItems",
            "unevaluatedItems",
            "minItems",
            "maxItems",
            "uniqueItems",
            "contains",
            "minContains",
            "maxContains",
        ],
    ),
    (
        "object",
        &[
            "properties",
            "required",
            "minProperties",
            "maxProperties",
            "dependencies",
            "dependentRequired",
            "dependentSchemas",
            "patternProperties",
            "additionalProperties",
            "unevaluatedProperties",
        ],
    ),
    ("number", &["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"]),
    ("string", &["minLength", "maxLength", "pattern", "format"]),
];
const UPPER_BOUNDS: [&str; 6] =
    ["maxLength", "maximum", "exclusiveMaximum", "maxItems", "maxContains", "maxProperties"];
const LOWER_BOUNDS: [&str; 6] =
    ["minLength", "minimum", "exclusiveMinimum", "minItems", "minContains", "minProperties"];

/// The limits on one comparison, and on the compiled form of a pattern for properties.
const STEPS_MAX: usize = 500_000;
const DEPTH_MAX: usize = 128;
const PATTERN_BYTES_MAX: usize = 256 << 10;
const PATTERN_STEPS: usize = 200;

static ANYTHING: Value = Value::Bool(true);

type Object = Map<String, Value>;
type Verdict = Result<(), String>;

/// A schema, which is the last file, with the files that it refers to by their names.
pub(crate) struct Document(Vec<(String, Value)>);

/// A part of a schema, with the index of the file that has it.
#[derive(Clone, Copy)]
struct Node<'a> {
    value: &'a Value,
    file: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Criterion {
    All,
    Any,
    One,
}

/// One constraint of a schema. A schema with several is a combination of all of them.
#[derive(Clone)]
enum Shape<'a> {
    Anything,
    Nothing,
    Typed(&'a str, Node<'a>),
    Values(&'a [Value]),
    Not(Node<'a>),
    Combined(Criterion, Vec<Shape<'a>>),
    /// A schema that has not been examined yet.
    Other(Node<'a>),
}

impl Document {
    pub(super) fn new(root: Value, mut files: Vec<(String, Value)>) -> Result<Document, String> {
        files.push((String::new(), root));
        let document = Document(files);
        document.check(document.root_node())?;
        Ok(document)
    }

    pub(super) fn root(&self) -> &Value {
        self.root_node().value
    }

    fn root_node(&self) -> Node<'_> {
        Node { value: &self.0[self.0.len() - 1].1, file: self.0.len() - 1 }
    }

    /// Checks the types and the references of a schema and of its parts.
    fn check(&self, node: Node<'_>) -> Verdict {
        let Value::Object(object) = node.value else {
            return if node.value.is_boolean() {
                Ok(())
            } else {
                Err(format!("{} is not a schema", node.value))
            };
        };
        let types = object.get("type").map_or(&[][..], one_or_many);
        if let Some(unknown) =
            types.iter().find(|name| !name.as_str().is_some_and(|name| TYPES.contains(&name)))
        {
            return Err(format!("{unknown} is not a type of JSON Schema"));
        }
        if let Some(target) = object.get("$ref").and_then(Value::as_str) {
            self.resolve(target, node.file)
                .ok_or_else(|| format!("the reference {target:?} leads nowhere"))?;
        }
        let of_maps = ["properties", "patternProperties", "definitions", "$defs"]
            .map(|name| object.get(name).and_then(Value::as_object));
        let of_lists = ["allOf", "anyOf", "oneOf", "not", "items", "prefixItems", "additionalProperties"]
            .map(|name| object.get(name));
        for value in of_maps
            .into_iter()
            .flatten()
            .flat_map(Map::values)
            .chain(of_lists.into_iter().flatten().flat_map(one_or_many))
        {
            self.check(Node { value, ..node })?;
        }
        Ok(())
    }

    /// Finds the target of a `$ref`. Nothing is ever fetched from a URL.
    fn resolve(&self, target: &str, mut file: usize) -> Option<Node<'_>> {
        let (name, fragment) = target.split_once('#').unwrap_or((target, ""));
        if !name.is_empty() {
            let is_named = |known: &str| {
                let ends_with = |long: &str, short: &str| {
                    long.strip_suffix(short.trim_start_matches("./"))
                        .is_some_and(|rest| rest.is_empty() || rest.ends_with('/'))
                };
                !known.is_empty() && (ends_with(known, name) || ends_with(name, known))
            };
            let exact = self.0.iter().position(|(known, _)| known == name);
            match exact.or_else(|| {
                self.0
                    .iter()
                    .position(|(known, value)| is_named(known) || value["$id"].as_str().is_some_and(is_named))
            }) {
                Some(found) => file = found,
                None => return Some(Node { value: with_id(&self.0[file].1, target, name)?, file }),
            }
        }
        let root = &self.0[file].1;
        let pointer = magnetar_common::topic_name::decode(&fragment.replace('+', "%2B"))?;
        Some(Node { value: root.pointer(&pointer).or_else(|| with_id(root, target, fragment))?, file })
    }

    fn shape<'a>(&'a self, node: Node<'a>) -> Shape<'a> {
        let Value::Object(object) = node.value else {
            return if node.value == false { Shape::Nothing } else { Shape::Anything };
        };
        if let Some(target) = object.get("$ref").and_then(Value::as_str) {
            return self.resolve(target, node.file).map_or(Shape::Anything, Shape::Other);
        }
        let mut parts = Vec::new();
        parts.extend(object.get("enum").and_then(Value::as_array).map(|values| Shape::Values(values)));
        parts.extend(object.get("const").map(|value| Shape::Values(std::slice::from_ref(value))));
        parts.extend(object.get("not").map(|value| Shape::Not(Node { value, ..node })));
        for (name, criterion) in
            [("allOf", Criterion::All), ("anyOf", Criterion::Any), ("oneOf", Criterion::One)]
        {
            if let Some(list) = object.get(name) {
                let mut seen = HashSet::new();
                let distinct = one_or_many(list).iter().filter(|value| seen.insert(*value));
                parts.push(Shape::Combined(
                    criterion,
                    distinct.map(|value| Shape::Other(Node { value, ..node })).collect(),
                ));
            }
        }
        let typed = |name: &'a Value| Some(Shape::Typed(name.as_str()?, node));
        match object.get("type") {
            Some(Value::Array(names)) => {
                parts.push(Shape::Combined(Criterion::Any, names.iter().filter_map(typed).collect()))
            }
            Some(name) => parts.extend(typed(name)),
            None => {
                let implied = KEYWORDS
                    .iter()
                    .filter(|(_, keywords)| keywords.iter().any(|keyword| object.contains_key(*keyword)));
                parts.extend(implied.map(|(name, _)| Shape::Typed(name, node)));
            }
        }
        if parts.len() > 1 {
            Shape::Combined(Criterion::All, parts)
        } else {
            parts.pop().unwrap_or(Shape::Anything)
        }
    }
}

fn one_or_many(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// Finds a nested schema by its id or its anchor.
fn with_id<'a>(value: &'a Value, id: &str, anchor: &str) -> Option<&'a Value> {
    match value {
        Value::Object(_)
            if value["$id"] == id
                || value["id"] == id
                || value["$id"] == anchor
                || value["$anchor"] == anchor =>
        {
            Some(value)
        }
        Value::Object(object) => object.values().find_map(|value| with_id(value, id, anchor)),
        Value::Array(items) => items.iter().find_map(|value| with_id(value, id, anchor)),
        _ => None,
    }
}

impl<'a> Node<'a> {
    fn get(self, keyword: &str) -> Option<Node<'a>> {
        Some(Node { value: self.value.get(keyword)?, ..self })
    }

    fn members(self, keyword: &str) -> impl Iterator<Item = (&'a String, Node<'a>)> + use<'a> {
        let object: Option<&'a Object> = self.value.get(keyword).and_then(Value::as_object);
        object.into_iter().flatten().map(move |(name, value)| (name, Node { value, ..self }))
    }

    /// Returns the first of some keywords that the schema has, and otherwise the schema that accepts anything.
    fn first_of(self, keywords: &[&str]) -> Node<'a> {
        keywords.iter().find_map(|keyword| self.get(keyword)).unwrap_or(Node { value: &ANYTHING, ..self })
    }

    /// Returns the schemas of an array's first items, and that of all further ones.
    fn items(self) -> (&'a [Value], Node<'a>) {
        match (self.value.get("prefixItems"), self.value.get("items")) {
            (Some(Value::Array(first)), _) => (first, self.first_of(&["items", "unevaluatedItems"])),
            (_, Some(Value::Array(first))) => {
                (first, self.first_of(&["additionalItems", "unevaluatedItems"]))
            }
            _ => (&[], self.first_of(&["items", "additionalItems", "unevaluatedItems"])),
        }
    }
}

pub(super) fn can_read(reader: &Document, writer: &Document) -> Verdict {
    let mut comparison = Comparison { reader, writer, known: HashMap::new(), steps: 0, depth: 0 };
    let verdict = comparison.nodes(reader.root_node(), writer.root_node());
    if comparison.steps > STEPS_MAX {
        Err("the schemas are too complex to be compared".into())
    } else {
        verdict
    }
}

struct Comparison<'a> {
    reader: &'a Document,
    writer: &'a Document,
    /// The verdicts by the addresses of two schemas. A pair that is being compared counts as compatible, which ends recursion.
    known: HashMap<(*const Value, *const Value), Verdict>,
    steps: usize,
    depth: usize,
}

impl<'a> Comparison<'a> {
    fn nodes(&mut self, read: Node<'a>, written: Node<'a>) -> Verdict {
        self.shapes(&Shape::Other(read), &Shape::Other(written))
    }

    fn shapes(&mut self, read: &Shape<'a>, written: &Shape<'a>) -> Verdict {
        self.steps += 1;
        if self.depth > DEPTH_MAX || self.steps > STEPS_MAX {
            self.steps = STEPS_MAX + 1;
            return Err(String::new());
        }
        self.depth += 1;
        let verdict = self.compare(read, written);
        self.depth -= 1;
        verdict
    }

    fn compare(&mut self, read: &Shape<'a>, written: &Shape<'a>) -> Verdict {
        match (read, written) {
            (Shape::Other(read), Shape::Other(written)) => {
                let pair = (std::ptr::from_ref(read.value), std::ptr::from_ref(written.value));
                if let Some(verdict) = self.known.get(&pair) {
                    return verdict.clone();
                }
                self.known.insert(pair, Ok(()));
                let verdict = match (self.reader.shape(*read), self.writer.shape(*written)) {
                    (Shape::Other(target), _) => self.nodes(target, *written),
                    (_, Shape::Other(target)) => self.nodes(*read, target),
                    (read, written) => self.shapes(&read, &written),
                };
                self.known.insert(pair, verdict.clone());
                verdict
            }
            (Shape::Other(read), _) => self.shapes(&self.reader.shape(*read), written),
            (_, Shape::Other(written)) => self.shapes(read, &self.writer.shape(*written)),
            (Shape::Anything, _) | (_, Shape::Nothing) => Ok(()),
            (Shape::Combined(criterion, read), Shape::Combined(earlier, written)) => {
                self.combinations((*criterion, read), (*earlier, written))
            }
            (Shape::Combined(Criterion::All, parts), _) if parts.len() > 1 => {
                Err("a constraint was added".into())
            }
            (Shape::Combined(_, parts), _) => self.first_match(parts.iter().map(|part| (part, written))),
            (_, Shape::Combined(criterion, parts)) if parts.len() == 1 || *criterion == Criterion::All => {
                self.first_match(parts.iter().map(|part| (read, part)))
            }
            (Shape::Values(read), Shape::Values(written)) => {
                let known = HashSet::<&Value>::from_iter(*read);
                written
                    .iter()
                    .find(|value| !known.contains(value))
                    .map_or(Ok(()), |value| Err(format!("the value {value} is no longer allowed")))
            }
            (Shape::Not(read), Shape::Not(written)) => {
                // The excluded values must not have grown, so the roles are swapped.
                std::mem::swap(&mut self.reader, &mut self.writer);
                let verdict = self.nodes(*written, *read).map_err(|_| "more values are excluded".to_owned());
                std::mem::swap(&mut self.reader, &mut self.writer);
                verdict
            }
            (Shape::Typed(kind, read), Shape::Typed(earlier, written))
                if kind == earlier || (*kind, *earlier) == ("number", "integer") =>
            {
                self.typed(kind, *read, *written)
            }
            _ => Err("the type has changed".into()),
        }
    }

    fn first_match<'s>(&mut self, pairs: impl Iterator<Item = (&'s Shape<'a>, &'s Shape<'a>)>) -> Verdict
    where
        'a: 's,
    {
        let mut verdict = Err("the type has changed".into());
        for (read, written) in pairs {
            verdict = self.shapes(read, written);
            if verdict.is_ok() {
                break;
            }
        }
        verdict
    }

    fn combinations(
        &mut self,
        (criterion, read): (Criterion, &[Shape<'a>]),
        (earlier, written): (Criterion, &[Shape<'a>]),
    ) -> Verdict {
        let may_change = criterion == earlier
            || criterion == Criterion::Any
            || (written.len() == 1 && (read.len() == 1 || criterion == Criterion::One))
            || (read.len() == 1 && earlier == Criterion::All);
        if !may_change
            || (criterion == Criterion::All && read.len() > written.len())
            || (earlier != Criterion::All && read.len() < written.len())
        {
            return Err("alternatives were removed, or constraints were added".into());
        }
        let mut fits = Vec::new();
        let mut reason = String::from("the alternatives have changed");
        for part in written {
            let mut readers = Vec::new();
            for (index, other) in read.iter().enumerate() {
                match self.shapes(other, part) {
                    Ok(()) => readers.push(index),
                    Err(found) if self.steps > STEPS_MAX => return Err(found),
                    Err(found) if found.contains(": ") => reason = found,
                    Err(_) => {}
                }
            }
            fits.push(readers);
        }
        let mut partners = vec![None; read.len()];
        let paired = (0..written.len())
            .filter(|part| pair_up(*part, &fits, &mut partners, &mut vec![false; read.len()]))
            .count();
        if paired < read.len().min(written.len()) { Err(reason) } else { Ok(()) }
    }

    fn typed(&mut self, kind: &str, read: Node<'a>, written: Node<'a>) -> Verdict {
        let kind = if kind == "integer" { "number" } else { kind };
        let keywords =
            KEYWORDS.iter().find(|(name, _)| *name == kind).map_or(&[][..], |(_, keywords)| keywords);
        for &keyword in keywords {
            let Some(new) = read.value.get(keyword) else { continue };
            let old = &written.value[keyword];
            let numbers = new.as_f64().zip(old.as_f64());
            let is_kept = match keyword {
                _ if new == old || *new == false => true,
                _ if UPPER_BOUNDS.contains(&keyword) => numbers.is_some_and(|(new, old)| new >= old),
                _ if LOWER_BOUNDS.contains(&keyword) => numbers.is_some_and(|(new, old)| new <= old),
                "multipleOf" => {
                    numbers.is_some_and(|(new, old)| (old / new - (old / new).round()).abs() < 1e-9)
                }
                "pattern" | "uniqueItems" => false,
                _ => true,
            };
            if !is_kept {
                return Err(format!("{keyword}: it was added, or has become stricter"));
            }
        }
        match kind {
            "array" => self.arrays(read, written),
            "object" => self.objects(read, written),
            _ => Ok(()),
        }
    }

    fn arrays(&mut self, read: Node<'a>, written: Node<'a>) -> Verdict {
        let (read_first, read_rest) = read.items();
        let (written_first, written_rest) = written.items();
        for index in 0..=read_first.len().max(written_first.len()) {
            let new = read_first.get(index).map_or(read_rest, |value| Node { value, ..read });
            let old = written_first.get(index).map_or(written_rest, |value| Node { value, ..written });
            self.nodes(new, old).map_err(|reason| format!("items: {reason}"))?;
        }
        Ok(())
    }

    /// Returns the schema that an object has for a property, whether it declares the property or not.
    fn property(&mut self, object: Node<'a>, name: &str) -> Node<'a> {
        if let Some(declared) = object.get("properties").and_then(|all| all.get(name)) {
            return declared;
        }
        for (pattern, schema) in object.members("patternProperties") {
            self.steps += PATTERN_STEPS;
            if self.steps <= STEPS_MAX
                && RegexBuilder::new(pattern)
                    .size_limit(PATTERN_BYTES_MAX)
                    .build()
                    .is_ok_and(|pattern| pattern.is_match(name))
            {
                return schema;
            }
        }
        object.first_of(&["additionalProperties", "unevaluatedProperties"])
    }

    fn objects(&mut self, read: Node<'a>, written: Node<'a>) -> Verdict {
        for (name, _) in read.members("properties").chain(written.members("properties")) {
            let new = self.property(read, name);
            let old = self.property(written, name);
            let is_open = std::ptr::eq(old.value, &ANYTHING);
            self.nodes(new, old).map_err(|reason| {
                let advice = "it is new in an object that allowed any property; set additionalProperties to false from the first version on";
                format!("property {name}: {}", if is_open { advice } else { &reason })
            })?;
        }
        let names = |value: &'a Value| {
            HashSet::<&str>::from_iter(one_or_many(value).iter().filter_map(Value::as_str))
        };
        let was_required = names(&written.value["required"]);
        for name in one_or_many(&read.value["required"]).iter().filter_map(Value::as_str) {
            let declared = read.value["properties"].get(name);
            if !was_required.contains(name)
                && declared.is_some_and(|declared| declared.get("default").is_none())
            {
                return Err(format!("property {name}: it has become required, and has no default"));
            }
        }
        for keyword in ["dependencies", "dependentRequired", "dependentSchemas"] {
            for (name, new) in read.members(keyword) {
                let verdict = match written.get(keyword).and_then(|all| all.get(name)) {
                    Some(old) if new.value.is_array() && names(new.value).is_subset(&names(old.value)) => {
                        Ok(())
                    }
                    Some(old) if !new.value.is_array() && !old.value.is_array() => self.nodes(new, old),
                    _ => Err("it was added, or has become stricter".into()),
                };
                verdict.map_err(|reason| format!("the dependency of {name}: {reason}"))?;
            }
        }
        let others = ["additionalProperties", "unevaluatedProperties"];
        self.nodes(read.first_of(&others), written.first_of(&others))
            .map_err(|reason| format!("additionalProperties: {reason}"))
    }
}

/// Finds a reader's part for a writer's part, and moves earlier pairs if necessary. This is a step of bipartite matching.
fn pair_up(part: usize, fits: &[Vec<usize>], partners: &mut [Option<usize>], tried: &mut [bool]) -> bool {
    if let Some(&free) = fits[part].iter().find(|reader| partners[**reader].is_none()) {
        partners[free] = Some(part);
        return true;
    }
    for &reader in &fits[part] {
        if !std::mem::replace(&mut tried[reader], true)
            && partners[reader].is_some_and(|other| pair_up(other, fits, partners, tried))
        {
            partners[reader] = Some(part);
            return true;
        }
    }
    false
}
