//! Maps each of the broker's error types to a Kafka error code and message.

use magnetar_broker_cluster::calls::{CallError, Failure, Verdict};
use magnetar_broker_core::client::ClientError;
use magnetar_broker_metadata::listings::ListError;
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::{SequenceError, TopicError};
use magnetar_proto_kafka::batch::BatchError;
use magnetar_proto_kafka::{Code, Text, text};

/// The error code for failures that a retry on this or another broker may fix. It is the only code that all
/// clients retry for every kind of request.
pub(super) const RETRIABLE: Code = Code::NotLeaderOrFollower;

/// Maximum length of an error message. A string in Kafka's older encoding is limited to 32 KiB, and a message
/// may quote the client's input.
const MESSAGE_BYTES_MAX: usize = 1_000;

/// An error as a Kafka client receives it: an error code and a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KafkaError {
    pub(super) code: Code,
    /// The error message. Some response types have no field for it.
    pub(super) message: String,
}

impl KafkaError {
    pub(super) fn new(code: Code, message: impl ToString) -> Self {
        let mut message = message.to_string();
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        KafkaError { code, message }
    }

    /// Replaces the generic retriable code with `code`, the retriable code for this kind of request. Other
    /// errors are unchanged.
    pub(super) fn with_retriable_code(self, code: Code) -> Self {
        if self.code == RETRIABLE { KafkaError { code, ..self } } else { self }
    }
}

/// Returns the `error_code` and `error_message` fields of the response for `outcome`.
pub(super) fn error_fields<T>(outcome: &Result<T, KafkaError>) -> (i16, Option<Text>) {
    match outcome {
        Ok(_) => (Code::None.code(), None),
        Err(error) => (error.code.code(), Some(text(&error.message))),
    }
}

impl From<Code> for KafkaError {
    fn from(code: Code) -> Self {
        KafkaError::new(code, code)
    }
}

impl From<BatchError> for KafkaError {
    fn from(error: BatchError) -> Self {
        KafkaError::new(
            if error == BatchError::Checksum { Code::CorruptMessage } else { Code::InvalidRecord },
            error,
        )
    }
}

impl From<TopicError> for KafkaError {
    fn from(error: TopicError) -> Self {
        let code = match &error {
            TopicError::NotReady(_) | TopicError::Metadata(_) | TopicError::InUse(_) => RETRIABLE,
            TopicError::Persistence(_) => Code::KafkaStorageError,
            // Producers back off and retry on this code.
            TopicError::BacklogFull { hold: true, .. } => Code::NotEnoughReplicas,
            TopicError::NotFound => Code::UnknownTopicOrPartition,
            TopicError::Sequence(SequenceError::OutOfOrder { .. }) => Code::OutOfOrderSequenceNumber,
            TopicError::Sequence(SequenceError::StaleEpoch) => Code::InvalidProducerEpoch,
            TopicError::Invalid(_) => Code::InvalidRecord,
            TopicError::BacklogFull { hold: false, .. }
            | TopicError::Terminated
            | TopicError::NotAllowed(_)
            | TopicError::TooLarge(_)
            | TopicError::ProducerBusy { .. }
            | TopicError::ProducerFenced(_) => Code::PolicyViolation,
            TopicError::ConsumerBusy { .. }
            | TopicError::ConsumerAssign(_)
            | TopicError::SubscriptionNotFound(_)
            | TopicError::ConsumerNotFound
            | TopicError::Exists(_) => Code::UnknownServerError,
        };
        KafkaError::new(code, error)
    }
}

impl From<StoreError> for KafkaError {
    fn from(error: StoreError) -> Self {
        let code = match &error {
            StoreError::NotFound(_) => Code::UnknownTopicOrPartition,
            StoreError::Exists(_) => Code::TopicAlreadyExists,
            StoreError::Invalid(_) | StoreError::NotEmpty(_) | StoreError::Schema(_) => Code::PolicyViolation,
            StoreError::Contended(_) | StoreError::Metadata(_) | StoreError::Unplaced(_) => RETRIABLE,
            StoreError::Corrupt { .. } => Code::UnknownServerError,
        };
        KafkaError::new(code, error)
    }
}

impl From<LoadError> for KafkaError {
    fn from(error: LoadError) -> Self {
        let code = match error {
            LoadError::Store(error) => return error.into(),
            LoadError::Topic(error) => return error.into(),
            LoadError::InvalidName(_) => Code::InvalidTopicException,
            LoadError::UnknownNamespace(_) | LoadError::NotFound(_) | LoadError::NoSuchPartition { .. } => {
                Code::UnknownTopicOrPartition
            }
            LoadError::Partitioned(_) | LoadError::NotServed(_) | LoadError::ShuttingDown => RETRIABLE,
        };
        KafkaError::new(code, error)
    }
}

impl From<ClientError> for KafkaError {
    fn from(error: ClientError) -> Self {
        let code = match error {
            ClientError::Load(error) => return error.into(),
            ClientError::Store(error) => return error.into(),
            ClientError::Topic(error) => return error.into(),
            ClientError::SchemaRequired | ClientError::UnknownSchema => Code::PolicyViolation,
            ClientError::Detached | ClientError::Unreachable { .. } => RETRIABLE,
            ClientError::TooLarge { .. } => Code::MessageTooLarge,
            ClientError::Timeout(_) => Code::RequestTimedOut,
        };
        KafkaError::new(code, error)
    }
}

impl Failure for KafkaError {
    fn verdict(&self) -> Verdict {
        if self.code == RETRIABLE { Verdict::Moved } else { Verdict::Unknown }
    }
}

impl From<CallError> for KafkaError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Here(error) => error.into(),
            CallError::Unreachable(_) => KafkaError::new(RETRIABLE, error),
            CallError::Refused(_) if error.verdict() == Verdict::Moved => KafkaError::new(RETRIABLE, error),
            CallError::Refused(_) | CallError::Undecodable(_) => {
                KafkaError::new(Code::UnknownServerError, error)
            }
        }
    }
}

impl From<ListError> for KafkaError {
    fn from(error: ListError) -> Self {
        KafkaError::new(RETRIABLE, error)
    }
}

impl crate::context::Context {
    /// Counts an error code that is sent to the client, unless it stands for success.
    pub(super) fn count_error(&self, code: Code) {
        if code != Code::None {
            self.service.meters.count_error("kafka", code);
        }
    }
}
