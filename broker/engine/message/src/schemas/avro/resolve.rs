//! Implements Avro's schema resolution, which decides whether every value written with one schema can be read
//! with another.

use std::collections::{HashMap, HashSet};

use super::parse::{Field, Id, Names, Primitive, Schema, Type};
use crate::schemas::error::Mismatch;

/// Number of steps from which a failed check is remembered. Remembering the cheap ones too would take memory for each
/// pair of branches of two unions.
const REMEMBERED_STEPS_MIN: u64 = 64;

/// Maximum depth of the recursion. Types that refer to each other by name can nest deeper than their JSON.
const DEPTH_MAX: usize = 400;

/// Checks that values written with `writer` can be read with `reader`. The error names the field and the
/// reason.
pub(in crate::schemas) fn can_read(reader: &Schema, writer: &Schema) -> Result<(), Mismatch> {
    Resolution::new(reader, writer).check(reader.root, writer.root)
}

/// Works like [`can_read`], and also compares the names of records and the symbols of enums.
pub(in crate::schemas) fn can_read_strictly(reader: &Schema, writer: &Schema) -> Result<(), Mismatch> {
    Resolution { is_strict: true, ..Resolution::new(reader, writer) }.check(reader.root, writer.root)
}

struct Resolution<'a> {
    is_strict: bool,
    depth: usize,
    reader: &'a Schema,
    writer: &'a Schema,
    /// The pairs of reader and writer types that have been visited and are assumed compatible. This ends the
    /// recursion for types that refer to themselves.
    seen: HashSet<(Id, Id)>,
    /// The incompatible pairs whose check was costly. Nested unions would otherwise repeat it at every level.
    failed: HashMap<(Id, Id), Mismatch>,
    /// The types of the fields of the writer's records, by their names.
    written_fields: HashMap<Id, HashMap<&'a str, Id>>,
    /// The branches of the reader's unions, by their full names and aliases.
    named_branches: HashMap<Id, HashMap<&'a str, Id>>,
    /// Number of pairs and names that have been examined.
    steps: u64,
}

impl<'a> Resolution<'a> {
    fn new(reader: &'a Schema, writer: &'a Schema) -> Self {
        Resolution {
            is_strict: false,
            depth: 0,
            reader,
            writer,
            seen: HashSet::new(),
            failed: HashMap::new(),
            written_fields: HashMap::new(),
            named_branches: HashMap::new(),
            steps: 0,
        }
    }

    fn check(&mut self, reader: Id, writer: Id) -> Result<(), Mismatch> {
        self.steps += 1;
        if let Some(mismatch) = self.failed.get(&(reader, writer)) {
            return Err(mismatch.clone());
        }
        if !self.seen.insert((reader, writer)) {
            return Ok(());
        }
        let steps_before = self.steps;
        self.depth += 1;
        let checked =
            if self.depth > DEPTH_MAX { Err(Mismatch::TooDeep) } else { self.check_types(reader, writer) };
        self.depth -= 1;
        if let Err(mismatch) = &checked {
            // The failed pair is removed, so that another branch of a union does not treat it as compatible.
            self.seen.remove(&(reader, writer));
            if self.steps - steps_before >= REMEMBERED_STEPS_MIN {
                self.failed.insert((reader, writer), mismatch.clone());
            }
        }
        checked
    }

    /// Returns the first branch of one of the reader's unions that has this full name or alias.
    fn branch_named(&mut self, union: Id, branches: &[Id], name: &str) -> Option<Id> {
        let by_name = self.named_branches.entry(union).or_insert_with(|| {
            let mut by_name = HashMap::new();
            for branch in branches {
                let Some(names) = names(self.reader.get(*branch)) else { continue };
                for name in std::iter::once(&names.full).chain(&names.aliases) {
                    by_name.entry(name.as_str()).or_insert(*branch);
                }
            }
            by_name
        });
        by_name.get(name).copied()
    }

    fn check_types(&mut self, reader: Id, writer: Id) -> Result<(), Mismatch> {
        let readers = self.reader;
        let writers = self.writer;
        match (readers.get(reader), writers.get(writer)) {
            (_, Type::Union(branches)) => branches.iter().try_for_each(|branch| self.check(reader, *branch)),
            (Type::Union(branches), written) => {
                // The branch with the writer's name takes precedence, even if another record in the union
                // would match too.
                if let Some(names) = names(written)
                    && let Some(branch) = self.branch_named(reader, branches, &names.full)
                {
                    return self.check(branch, writer);
                }
                let found = branches.iter().any(|branch| self.check(*branch, writer).is_ok());
                found.then_some(()).ok_or_else(|| Mismatch::NoUnionBranch(name(written)))
            }
            (Type::Primitive(read), Type::Primitive(written)) if promotes(*written, *read) => Ok(()),
            (Type::Array(read), Type::Array(written)) => {
                self.check(*read, *written).map_err(|mismatch| mismatch.within("items"))
            }
            (Type::Map(read), Type::Map(written)) => {
                self.check(*read, *written).map_err(|mismatch| mismatch.within("values"))
            }
            (Type::Enum(read, known), Type::Enum(written, symbols))
                if self.is_strict && !readers.lenient_enums.contains(&reader) =>
            {
                same_name(read, written)?;
                let known = HashSet::<&String>::from_iter(known);
                symbols
                    .iter()
                    .find(|symbol| !known.contains(symbol))
                    .map_or(Ok(()), |symbol| Err(Mismatch::NoSymbol(symbol.clone())))
            }
            // Symbols are not compared. A symbol that the reader does not know affects only the values that
            // use it.
            (Type::Enum(read, _), Type::Enum(written, _)) => same_name(read, written),
            (Type::Fixed { names: read, size }, Type::Fixed { names: written, size: other }) => {
                same_name(read, written)?;
                if size == other {
                    Ok(())
                } else {
                    Err(Mismatch::FixedSize { name: read.full.clone(), reader: *size, writer: *other })
                }
            }
            // Pulsar does not compare record names, because each application may name its class differently.
            (Type::Record { fields, names: read }, Type::Record { fields: there, names: written }) => {
                if self.is_strict {
                    same_name(read, written)?;
                }
                let by_name = || there.iter().map(|field| (field.name.as_str(), field.of)).collect();
                self.written_fields.entry(writer).or_insert_with(by_name);
                fields.iter().try_for_each(|field| self.check_field(field, writer))
            }
            (read, written) => Err(Mismatch::AvroType { reader: name(read), writer: name(written) }),
        }
    }

    fn check_field(&mut self, field: &Field, record: Id) -> Result<(), Mismatch> {
        self.steps += 1 + field.aliases.len() as u64;
        let called = |name: &String| self.written_fields[&record].get(name.as_str()).copied();
        match std::iter::once(&field.name).chain(&field.aliases).find_map(called) {
            Some(other) => self.check(field.of, other).map_err(|mismatch| mismatch.within(&field.name)),
            None if field.has_default => Ok(()),
            None => Err(Mismatch::NoDefault(field.name.clone())),
        }
    }
}

/// Checks that two named types have the same name, or that the reader has the writer's name as an alias.
/// Namespaces are ignored, as in Avro's own check.
fn same_name(reader: &Names, writer: &Names) -> Result<(), Mismatch> {
    if reader.simple == writer.simple || reader.aliases.contains(&writer.full) {
        Ok(())
    } else {
        Err(Mismatch::Renamed { reader: reader.full.clone(), writer: writer.full.clone() })
    }
}

fn promotes(written: Primitive, read: Primitive) -> bool {
    use Primitive::*;
    written == read
        || matches!(
            (written, read),
            (Int, Long | Float | Double)
                | (Long, Float | Double)
                | (Float, Double)
                | (String, Bytes)
                | (Bytes, String)
        )
}

fn names(of: &Type) -> Option<&Names> {
    match of {
        Type::Enum(names, _) | Type::Fixed { names, .. } | Type::Record { names, .. } => Some(names),
        _ => None,
    }
}

fn name(of: &Type) -> String {
    match of {
        Type::Primitive(primitive) => format!("{primitive:?}").to_lowercase(),
        Type::Array(_) => "an array".into(),
        Type::Map(_) => "a map".into(),
        Type::Union(_) => "a union".into(),
        Type::Enum(names, _) => format!("enum {}", names.full),
        Type::Fixed { names, .. } => format!("fixed {}", names.full),
        Type::Record { names, .. } => format!("record {}", names.full),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads(reader: &str, writer: &str) -> Result<(), String> {
        let parse =
            |text: &str| Schema::parse(text.as_bytes()).unwrap_or_else(|error| panic!("{text}: {error}"));
        can_read(&parse(reader), &parse(writer)).map_err(|mismatch| mismatch.to_string())
    }

    fn record(fields: &str) -> String {
        format!(r#"{{"type":"record","name":"R","namespace":"n","fields":[{fields}]}}"#)
    }

    const A: &str = r#"{"name":"a","type":"int"}"#;

    #[test]
    fn numbers_are_promoted_and_string_and_bytes_are_interchangeable() {
        let names = ["int", "long", "float", "double", "string", "bytes", "boolean", "null"];
        let yes = [
            ("long", "int"),
            ("float", "int"),
            ("double", "int"),
            ("float", "long"),
            ("double", "long"),
            ("double", "float"),
            ("bytes", "string"),
            ("string", "bytes"),
        ];
        for reader in names {
            for writer in names {
                let expected = reader == writer || yes.contains(&(reader, writer));
                let verdict = reads(&format!("{reader:?}"), &format!("{writer:?}"));
                assert_eq!(verdict.is_ok(), expected, "{reader} reads {writer}: {verdict:?}");
            }
        }
    }

    #[test]
    fn a_field_may_be_added_with_a_default_and_may_always_be_removed() {
        let with = |more: &str| record(&format!("{A},{more}"));
        let plain = with(r#"{"name":"b","type":"string"}"#);
        let defaulted = with(r#"{"name":"b","type":"string","default":""}"#);
        assert_eq!(
            reads(&plain, &record(A)).unwrap_err(),
            "field b is missing from the writer's schema and has no default"
        );
        assert_eq!(reads(&defaulted, &record(A)), Ok(()));
        assert_eq!(reads(&record(A), &plain), Ok(()));
        let renamed = with(r#"{"name":"c","aliases":["b"],"type":"bytes"}"#);
        assert_eq!(reads(&renamed, &plain), Ok(()));
        let retyped = with(r#"{"name":"b","type":"int"}"#);
        assert_eq!(reads(&retyped, &plain).unwrap_err(), "b: string cannot be read as int");
    }

    #[test]
    fn unions_are_read_branch_by_branch() {
        assert_eq!(reads(r#"["null","string"]"#, r#""string""#), Ok(()));
        assert_eq!(reads(r#"["null","long"]"#, r#"["int","null"]"#), Ok(()));
        assert!(reads(r#""string""#, r#"["null","string"]"#).is_err());
        assert_eq!(reads(r#""string""#, r#"["string"]"#), Ok(()));
        assert!(reads(r#"["null","int"]"#, r#"["null","int","string"]"#).is_err());
    }

    #[test]
    fn enums_keep_their_names_and_fixed_types_their_sizes_too() {
        let symbols =
            |name: &str, list: &str| format!(r#"{{"type":"enum","name":"{name}","symbols":[{list}]}}"#);
        let two = symbols("E", r#""A","B""#);
        let three = symbols("E", r#""A","B","C""#);
        assert_eq!((reads(&three, &two), reads(&two, &three)), (Ok(()), Ok(())));
        assert!(reads(&symbols("F", r#""A","B""#), &two).unwrap_err().contains("was called E"));
        let fixed = |name: &str, size: u32| format!(r#"{{"type":"fixed","name":"{name}","size":{size}}}"#);
        assert!(
            reads(&fixed("F", 4), &fixed("F", 8)).is_err() && reads(&fixed("G", 4), &fixed("F", 4)).is_err()
        );
        let alias = r#"{"type":"fixed","name":"G","aliases":["F"],"size":4}"#;
        assert_eq!(reads(alias, &fixed("F", 4)), Ok(()));
    }

    #[test]
    fn record_names_matter_only_within_a_union() {
        assert_eq!(reads(&record(A).replace(r#""R""#, r#""S""#), &record(A)), Ok(()));
        let named =
            |name: &str, fields: &str| format!(r#"{{"type":"record","name":"{name}","fields":[{fields}]}}"#);
        let union = |fields: &str| format!("[{},{}]", named("Any", ""), named("R", fields));
        assert_eq!(reads(&union(A), &named("R", A)), Ok(()));
        assert!(reads(&union(A), &named("R", "")).is_err(), "the branch named Any must not be selected");
        assert_eq!(reads(&union(A), &named("S", A)), Ok(()));
    }

    #[test]
    fn the_check_of_a_recursive_type_terminates() {
        let list = |of: &str| {
            record(&format!(r#"{{"name":"v","type":"{of}"}},{{"name":"next","type":["null","R"]}}"#))
        };
        assert_eq!(reads(&list("long"), &list("int")), Ok(()));
        assert!(reads(&list("int"), &list("long")).is_err());
    }

    #[test]
    fn a_type_defined_here_and_referred_to_there_is_the_same() {
        let x = r#"{"type":"record","name":"X","fields":[{"name":"i","type":"int"}]}"#;
        let before = record(&format!(r#"{{"name":"a","type":{x}}}"#));
        let after = record(&format!(
            r#"{{"name":"n","type":["null",{x}],"default":null}},{{"name":"a","type":"X"}}"#
        ));
        assert_eq!(reads(&after, &before), Ok(()));
        assert_eq!(reads(&before, &after), Ok(()));
        let other = after.replace(r#""type":"int""#, r#""type":"string""#);
        assert!(reads(&other, &before).is_err() && reads(&before, &other).is_err());
    }

    #[test]
    fn logical_types_resolve_as_their_underlying_types() {
        let stamp = r#"{"type":"long","logicalType":"timestamp-millis"}"#;
        assert_eq!(reads(stamp, r#""int""#), Ok(()));
        let array = |items: &str| format!(r#"{{"type":"array","items":{items}}}"#);
        assert_eq!(reads(&array(stamp), &array(r#""long""#)), Ok(()));
        assert!(reads(&array(r#""int""#), r#"{"type":"map","values":"int"}"#).is_err());
    }

    #[test]
    fn an_invalid_schema_is_rejected_with_a_reason() {
        let bad =
            ["", "{", "5", r#""unknown""#, r#"{"type":"record","name":"R"}"#, r#"{"type":"array"}"#, "{}"];
        for text in bad {
            assert!(Schema::parse(text.as_bytes()).is_err(), "{text}");
        }
        let twice = format!(r#"[{},{}]"#, record(A), record(""));
        assert!(Schema::parse(twice.as_bytes()).unwrap_err().to_string().contains("twice"));
    }

    #[test]
    fn nested_unions_that_do_not_match_are_compared_in_few_steps() {
        const LEVELS: usize = 16;
        // Each level is a union of two records, and both have a field with the union of the level below.
        let schema = |prefix: &str, leaf: &str| {
            let mut below = format!("\"{leaf}\"");
            let mut named = below.clone();
            for level in 0..LEVELS {
                let record = |name: &str, of: &str| {
                    format!(
                        r#"{{"type":"record","name":"{prefix}{name}{level}","fields":[{{"name":"f","type":{of}}}]}}"#
                    )
                };
                below = format!("[{},{}]", record("A", &below), record("B", &named));
                named = format!(r#"["{prefix}A{level}","{prefix}B{level}"]"#);
            }
            Schema::parse(below.as_bytes()).unwrap()
        };
        let reader = schema("R", "int");
        let writer = schema("W", "string");
        let mut resolution = Resolution::new(&reader, &writer);
        assert!(resolution.check(reader.root, writer.root).is_err());
        assert!(resolution.steps < 1_000, "{} steps", resolution.steps);
    }
}
