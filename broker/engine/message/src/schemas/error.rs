//! Defines the errors of parsing schemas, comparing them, and encoding payloads with them.

use std::sync::Arc;

use magnetar_proto_pulsar::api::schema::Type;

/// The reason why a schema's definition is invalid or cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DefinitionError {
    #[error("invalid JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("the JSON is nested {depth} levels deep, and the limit is {max}")]
    TooDeep { depth: usize, max: usize },
    #[error("\"{0}\" is missing")]
    Missing(&'static str),
    /// A part of the definition has the wrong form. The text states the rule that it breaks.
    #[error("{0}")]
    Malformed(&'static str),
    #[error("\"{0}\" must be a string")]
    NotAString(&'static str),
    #[error("{0} is not an Avro type")]
    NotAType(serde_json::Value),
    #[error("type {0} is not defined")]
    UndefinedType(String),
    #[error("type {0} is defined twice")]
    DuplicateType(String),
    #[error("{0:?} is not a valid name, or occurs twice")]
    InvalidName(String),
    #[error("the schema has more than {max} types")]
    TooManyTypes { max: usize },
    #[error("cannot decode \"fileDescriptorSet\": {0}")]
    Descriptors(#[from] prost::DecodeError),
    #[error("the descriptors have too many names, or names that are too long")]
    DescriptorsTooLarge,
    #[error("the descriptors do not define the root message {0}")]
    UndefinedRoot(String),
    #[error("a KEY_VALUE schema must consist of a key schema and a value schema")]
    NotAPair,
    #[error("a schema of type {0:?} must not have a definition")]
    UnexpectedDefinition(Type),
    /// The key schema or the value schema of a KEY_VALUE schema is invalid.
    #[error("{part}: {error}")]
    InPart { part: &'static str, error: Box<DefinitionError> },
}

/// The reason why data that was written with one schema cannot be read with another.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Mismatch {
    #[error("cannot parse a schema: {0}")]
    Unparsable(Arc<DefinitionError>),
    #[error("this strategy accepts no schema after the first one")]
    ChangeForbidden,
    #[error("schema type {reader:?} cannot read schema type {writer:?}")]
    SchemaType { reader: Type, writer: Type },
    #[error("{writer} cannot be read as {reader}")]
    AvroType { reader: String, writer: String },
    #[error("no branch of the union can read {0}")]
    NoUnionBranch(String),
    #[error("type {reader} was called {writer}, and has no alias for that name")]
    Renamed { reader: String, writer: String },
    #[error("fixed type {name} has {reader} bytes instead of {writer}")]
    FixedSize { name: String, reader: u64, writer: u64 },
    #[error("field {0} is missing from the writer's schema and has no default")]
    NoDefault(String),
    #[error("the enum has neither the symbol {0} nor a default")]
    NoSymbol(String),
    #[error("the types are nested too deeply to be compared")]
    TooDeep,
    #[error("the root message is {reader} instead of {writer}")]
    RootMessage { reader: String, writer: String },
    #[error("field number {0} has an incompatible type in the writer's schema")]
    FieldType(i32),
    #[error("the field is required, but is missing from the writer's schema")]
    RequiredMissing,
    #[error("the field is required, but is not required in the writer's schema")]
    RequiredOptional,
    #[error("the field is repeated in only one of the schemas")]
    Repeated,
    /// The mismatch was found in the check for forward compatibility.
    #[error("the earlier schema cannot read the new one: {0}")]
    Forward(Box<Mismatch>),
    /// The mismatch is inside a field, an element type, or one half of a KEY_VALUE schema.
    #[error("{path}: {mismatch}")]
    Nested { path: String, mismatch: Box<Mismatch> },
}

impl From<DefinitionError> for Mismatch {
    fn from(error: DefinitionError) -> Self {
        Mismatch::Unparsable(Arc::new(error))
    }
}

impl Mismatch {
    /// Prefixes the mismatch with the name of the part that contains it.
    pub(super) fn within(self, path: impl Into<String>) -> Self {
        Mismatch::Nested { path: path.into(), mismatch: Box::new(self) }
    }
}

/// The reason why a text cannot be encoded as a payload of a schema.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    #[error("the text is not valid JSON: {0}")]
    Json(serde_json::Error),
    #[error("the original payload is shown in hex, so the new payload must be hex too")]
    NotHex,
    /// A value does not match its type. The text describes the values that do.
    #[error("{0} is expected")]
    Expected(String),
    #[error("field {0} is missing")]
    MissingField(String),
    #[error("the object has a field that the schema does not define")]
    UnknownField,
    #[error("the value is too large or too deeply nested")]
    TooLarge,
    /// The JSON does not match the Protobuf message type.
    #[error(transparent)]
    Protobuf(serde_json::Error),
    #[error("a KEY_VALUE payload cannot be encoded from text")]
    KeyValue,
    /// The error is inside a field of a record.
    #[error("field {name}: {error}")]
    InField { name: String, error: Box<EncodeError> },
}

impl EncodeError {
    pub(super) fn expected(value: impl Into<String>) -> Self {
        EncodeError::Expected(value.into())
    }
}
