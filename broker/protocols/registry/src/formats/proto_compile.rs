//! Compiles the text of a Protobuf schema. Its imports are its references, or files that every registry has.

use std::collections::HashMap;

use magnetar_broker_message::schemas::registered::may_compile;
use prost_types::FileDescriptorSet;
use protox::file::{File, FileResolver, GoogleFileResolver};

use super::proto_editions;
use super::proto_options::Extras;

/// The file that declares Confluent's options. Kafka Connect uses them without importing it.
pub(super) const CONFLUENT_OPTIONS: &str = "confluent/meta.proto";
/// The name of the schema's own file. Confluent's registry uses the same.
const OWN_NAME: &str = "default";
/// Maximum depth of brackets. The compiler recurses for each level.
const DEPTH_MAX: usize = 32;

/// The files that clients do not register as references, each with its package and its content.
const BUILT_IN: [(&str, &str, &str); 21] = [
    (
        CONFLUENT_OPTIONS,
        "confluent",
        "import \"google/protobuf/descriptor.proto\";
         message Meta { string doc = 1; map<string, string> params = 2; repeated string tags = 3; }
         extend google.protobuf.FileOptions { Meta file_meta = 1088; }
         extend google.protobuf.MessageOptions { Meta message_meta = 1088; }
         extend google.protobuf.FieldOptions { Meta field_meta = 1088; }
         extend google.protobuf.EnumOptions { Meta enum_meta = 1088; }
         extend google.protobuf.EnumValueOptions { Meta enum_value_meta = 1088; }",
    ),
    ("confluent/type/decimal.proto", "confluent.type", DECIMAL),
    ("confluent/types/decimal.proto", "confluent.type", DECIMAL),
    ("confluent/type/variant.proto", "confluent.type", "message Variant { bytes metadata = 1; bytes value = 2; }"),
    (
        "google/type/calendar_period.proto",
        "google.type",
        "enum CalendarPeriod { CALENDAR_PERIOD_UNSPECIFIED = 0; DAY = 1; WEEK = 2; FORTNIGHT = 3; MONTH = 4; QUARTER = 5;
           HALF = 6; YEAR = 7; }",
    ),
    (
        "google/type/color.proto",
        "google.type",
        "import \"google/protobuf/wrappers.proto\";
         message Color { float red = 1; float green = 2; float blue = 3; google.protobuf.FloatValue alpha = 4; }",
    ),
    ("google/type/date.proto", "google.type", "message Date { int32 year = 1; int32 month = 2; int32 day = 3; }"),
    (
        "google/type/datetime.proto",
        "google.type",
        "import \"google/protobuf/duration.proto\";
         message DateTime { int32 year = 1; int32 month = 2; int32 day = 3; int32 hours = 4; int32 minutes = 5;
           int32 seconds = 6; int32 nanos = 7;
           oneof time_offset { google.protobuf.Duration utc_offset = 8; TimeZone time_zone = 9; } }
         message TimeZone { string id = 1; string version = 2; }",
    ),
    (
        "google/type/dayofweek.proto",
        "google.type",
        "enum DayOfWeek { DAY_OF_WEEK_UNSPECIFIED = 0; MONDAY = 1; TUESDAY = 2; WEDNESDAY = 3; THURSDAY = 4; FRIDAY = 5;
           SATURDAY = 6; SUNDAY = 7; }",
    ),
    ("google/type/decimal.proto", "google.type", "message Decimal { string value = 1; }"),
    (
        "google/type/expr.proto",
        "google.type",
        "message Expr { string expression = 1; string title = 2; string description = 3; string location = 4; }",
    ),
    ("google/type/fraction.proto", "google.type", "message Fraction { int64 numerator = 1; int64 denominator = 2; }"),
    (
        "google/type/interval.proto",
        "google.type",
        "import \"google/protobuf/timestamp.proto\";
         message Interval { google.protobuf.Timestamp start_time = 1; google.protobuf.Timestamp end_time = 2; }",
    ),
    ("google/type/latlng.proto", "google.type", "message LatLng { double latitude = 1; double longitude = 2; }"),
    ("google/type/localized_text.proto", "google.type", "message LocalizedText { string text = 1; string language_code = 2; }"),
    ("google/type/money.proto", "google.type", "message Money { string currency_code = 1; int64 units = 2; int32 nanos = 3; }"),
    (
        "google/type/month.proto",
        "google.type",
        "enum Month { MONTH_UNSPECIFIED = 0; JANUARY = 1; FEBRUARY = 2; MARCH = 3; APRIL = 4; MAY = 5; JUNE = 6; JULY = 7;
           AUGUST = 8; SEPTEMBER = 9; OCTOBER = 10; NOVEMBER = 11; DECEMBER = 12; }",
    ),
    (
        "google/type/phone_number.proto",
        "google.type",
        "message PhoneNumber { message ShortCode { string region_code = 1; string number = 2; }
           oneof kind { string e164_number = 1; ShortCode short_code = 2; } string extension = 3; }",
    ),
    (
        "google/type/postal_address.proto",
        "google.type",
        "message PostalAddress { int32 revision = 1; string region_code = 2; string language_code = 3;
           string postal_code = 4; string sorting_code = 5; string administrative_area = 6; string locality = 7;
           string sublocality = 8; repeated string address_lines = 9; repeated string recipients = 10;
           string organization = 11; }",
    ),
    ("google/type/quaternion.proto", "google.type", "message Quaternion { double x = 1; double y = 2; double z = 3; double w = 4; }"),
    (
        "google/type/timeofday.proto",
        "google.type",
        "message TimeOfDay { int32 hours = 1; int32 minutes = 2; int32 seconds = 3; int32 nanos = 4; }",
    ),
];

const DECIMAL: &str = "message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }";

struct Files(HashMap<String, File>);

impl FileResolver for Files {
    fn open_file(&self, name: &str) -> Result<File, protox::Error> {
        // The compiler's own descriptor.proto takes precedence, because it defines the options.
        if let Ok(file) = GoogleFileResolver::new().open_file(name) {
            return Ok(file);
        }
        // A registered copy of Confluent's file may have lost its extensions.
        match (
            BUILT_IN.iter().find(|(known, ..)| *known == name),
            self.0.get(name).filter(|_| name != CONFLUENT_OPTIONS),
        ) {
            (_, Some(file)) => Ok(file.clone()),
            (Some((_, package, content)), None) => {
                File::from_source(name, &format!("syntax = \"proto3\"; package {package}; {content}"))
            }
            (None, None) => Err(protox::Error::file_not_found(name)),
        }
    }
}

/// Returns the files that the schema imports, followed by its own.
pub(super) fn compile<'a>(
    text: &'a str,
    references: impl Iterator<Item = (String, &'a str)>,
) -> Result<FileDescriptorSet, String> {
    let mut files = HashMap::new();
    let mut parsed = FileDescriptorSet::default();
    for (name, text) in references.chain([(OWN_NAME.to_owned(), text)]) {
        if depth_of(text) > DEPTH_MAX {
            return Err(format!("it is nested more than {DEPTH_MAX} levels deep"));
        }
        let file = parse(&name, text)?;
        parsed.file.push(file.file_descriptor_proto().clone());
        files.insert(name, file);
    }
    if !may_compile(&parsed) {
        return Err("it has too many names, or names that are too long".into());
    }
    let mut compiler = protox::Compiler::with_file_resolver(Files(files));
    compiler.include_imports(true).open_file(OWN_NAME).map_err(|error| format!("{error:?}"))?;
    Ok(compiler.file_descriptor_set())
}

/// Parses a file, and adds the import for Confluent's options if it uses them without one.
fn parse(name: &str, text: &str) -> Result<File, String> {
    let rewritten = proto_editions::rewrite(text)?;
    let text = rewritten.as_ref().map_or(text, |rewritten| &rewritten.text);
    let from_source = |text: &str| File::from_source(name, text).map_err(|error| format!("{error:?}"));
    let file = from_source(text)?;
    let descriptor = file.file_descriptor_proto();
    if descriptor.dependency.iter().any(|import| import == CONFLUENT_OPTIONS)
        || descriptor.package() == "confluent"
        || !Extras::of_file(descriptor).uses_confluent_options()
    {
        return Ok(file);
    }
    from_source(&format!("{text}\nimport {CONFLUENT_OPTIONS:?};"))
}

/// Returns the depth of the brackets outside comments and strings.
fn depth_of(mut text: &str) -> usize {
    let mut depth = 0_usize;
    let mut deepest = 0;
    while let Some(character) = text.chars().next() {
        text = &text[character.len_utf8()..];
        match character {
            '/' if text.starts_with('/') => text = text.split_once('\n').map_or("", |(_, rest)| rest),
            '/' if text.starts_with('*') => text = text[1..].split_once("*/").map_or("", |(_, rest)| rest),
            '"' | '\'' => {
                let mut is_escaped = false;
                let end = text.find(|next| {
                    let is_end = next == '\n' || (next == character && !is_escaped);
                    is_escaped = next == '\\' && !is_escaped;
                    is_end
                });
                text = end.map_or("", |end| &text[end + 1..]);
            }
            '{' | '[' | '(' | '<' => depth += 1,
            '}' | ']' | ')' | '>' => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}
