//! Keeps Kafka's released list of APIs, which has none about transactions, and the codec of headers for it.

use std::ops::RangeInclusive;

use bytes::{Bytes, BytesMut};
use magnetar_proto_kafka::fetch::{self, Partition};
use magnetar_proto_kafka::produce::{self, Produce};
use magnetar_proto_kafka::{Api as Current, Code, ProtocolError, Text, frame};

macro_rules! apis {
    ($($name:ident = $key:literal, $versions:expr;)*) => {
        /// A Kafka request type. The discriminant is the API key.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[expect(missing_docs, reason = "the variants have the names of Kafka's APIs")]
        pub enum Api { $($name = $key,)* }

        impl Api {
            /// Every supported API, with its range of supported versions.
            pub const ALL: &[(Api, RangeInclusive<i16>)] = &[$((Api::$name, $versions),)*];
        }

        impl From<Api> for Current {
            fn from(released: Api) -> Self {
                match released { $(Api::$name => Current::$name,)* }
            }
        }
    };
}

apis! {
    // Produce and Fetch stop at version 12, because later versions identify topics by id.
    Produce = 0, 3..=12;
    Fetch = 1, 4..=12;
    ListOffsets = 2, 1..=10;
    Metadata = 3, 0..=13;
    OffsetCommit = 8, 2..=9;
    OffsetFetch = 9, 1..=9;
    FindCoordinator = 10, 0..=6;
    JoinGroup = 11, 0..=9;
    Heartbeat = 12, 0..=4;
    LeaveGroup = 13, 0..=5;
    SyncGroup = 14, 0..=5;
    DescribeGroups = 15, 0..=6;
    ListGroups = 16, 0..=5;
    SaslHandshake = 17, 0..=1;
    ApiVersions = 18, 0..=4;
    CreateTopics = 19, 2..=7;
    DeleteTopics = 20, 1..=6;
    DeleteRecords = 21, 0..=2;
    InitProducerId = 22, 0..=5;
    DescribeConfigs = 32, 1..=4;
    AlterConfigs = 33, 0..=2;
    SaslAuthenticate = 36, 0..=2;
    CreatePartitions = 37, 0..=3;
    DeleteGroups = 42, 0..=2;
    IncrementalAlterConfigs = 44, 0..=1;
    OffsetDelete = 47, 0..=0;
    DescribeCluster = 60, 0..=2;
    ConsumerGroupHeartbeat = 68, 0..=1;
    ConsumerGroupDescribe = 69, 0..=1;
}

impl Api {
    /// Returns the API with this key, or `None` if the key or the version is not supported.
    pub fn served(key: i16, version: i16) -> Option<Api> {
        let found =
            Self::ALL.iter().find(|(api, versions)| *api as i16 == key && versions.contains(&version));
        found.map(|(api, _)| *api)
    }

    /// Returns the (key, minimum version, maximum version) entries for an ApiVersions response. Produce is
    /// advertised from version 0, because librdkafka disables compression if the minimum is higher.
    pub fn announced() -> impl Iterator<Item = (i16, i16, i16)> {
        Self::ALL.iter().map(|(api, versions)| {
            (*api as i16, if *api == Api::Produce { 0 } else { *versions.start() }, *versions.end())
        })
    }
}

/// The header of a Kafka request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// The type of the request.
    pub api: Api,
    /// The API version of the request body and of its response.
    pub version: i16,
    /// The id that the response repeats, so that the client can match it to the request.
    pub correlation_id: i32,
    /// The name that the client chose for itself, which may be empty.
    pub client_id: Text,
}

/// The error for a Kafka request that is malformed or unsupported.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// An ApiVersions request has a newer version than the broker supports. The broker responds in version 0,
    /// and the client retries with a supported version.
    #[error("the version of the ApiVersions request is not supported")]
    LaterApiVersions(Header),
    /// The API key or its version is not supported. Clients that send ApiVersions first never cause this
    /// error.
    #[error("API key {key} is not supported in version {version}")]
    Unsupported {
        /// The API key of the request.
        key: i16,
        /// The API version of the request.
        version: i16,
    },
    /// The request lists more partitions, topics or groups than the given limit.
    #[error("a request may list at most {0} partitions, topics or groups")]
    TooMany(usize),
    /// A tagged field extends past the end of the frame.
    #[error("malformed request: a tagged field extends past the end of the frame")]
    Truncated,
    /// The request does not match its schema.
    #[error("malformed request: {0}")]
    Malformed(#[from] ProtocolError),
}

impl Header {
    /// Decodes the header from a frame without its length prefix, and advances `frame` to the request body.
    pub fn read(frame: &mut Bytes) -> Result<Header, RequestError> {
        Header::released(frame::Header::read(frame)?)
    }

    /// Appends a complete response frame for this request to `out`. `write` must append the response body in
    /// the API version that it is passed.
    pub fn answer(
        &self,
        out: &mut BytesMut,
        write: impl FnOnce(&mut BytesMut, i16) -> Result<(), ProtocolError>,
    ) -> Result<(), ProtocolError> {
        self.current().answer(out, write)
    }

    fn current(&self) -> frame::Header {
        let Header { api, version, correlation_id, client_id } = self.clone();
        frame::Header { api: api.into(), version, correlation_id, client_id }
    }

    fn released(current: frame::Header) -> Result<Header, RequestError> {
        let frame::Header { api, version, correlation_id, client_id } = current;
        let key = api as i16;
        let api = Api::served(key, version).ok_or(RequestError::Unsupported { key, version })?;
        Ok(Header { api, version, correlation_id, client_id })
    }
}

impl From<frame::RequestError> for RequestError {
    fn from(current: frame::RequestError) -> Self {
        match current {
            frame::RequestError::LaterApiVersions(header) => {
                Header::released(header).map_or_else(|error| error, Self::LaterApiVersions)
            }
            frame::RequestError::Unsupported { key, version } => Self::Unsupported { key, version },
            frame::RequestError::TooMany(max) => Self::TooMany(max),
            frame::RequestError::Truncated => Self::Truncated,
            frame::RequestError::Malformed(error) => Self::Malformed(error),
        }
    }
}

/// Decodes the body of a Produce request. Fails if the request has more than `partitions_max` partitions.
pub fn read(body: Bytes, version: i16, partitions_max: usize) -> Result<Produce, RequestError> {
    Ok(produce::read(body, version, partitions_max)?)
}

/// Encodes a complete Fetch response frame. The partitions of each topic must be adjacent in `partitions`.
/// The response never creates a fetch session.
pub fn answer(header: &Header, error: Code, partitions: &[Partition]) -> Vec<Bytes> {
    fetch::answer(&header.current(), error, partitions)
}
