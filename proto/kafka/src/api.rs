//! Lists the Kafka APIs that the broker supports, with their version ranges.

use std::ops::RangeInclusive;

macro_rules! apis {
    ($($name:ident = $key:literal, $versions:expr;)*) => {
        /// A Kafka request type. The discriminant is the API key.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Api { $($name = $key,)* }

        impl Api {
            /// Every supported API, with its range of supported versions.
            pub const ALL: &[(Api, RangeInclusive<i16>)] = &[$((Api::$name, $versions),)*];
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
    // Later versions are only for requests between Kafka's brokers.
    AddPartitionsToTxn = 24, 0..=3;
    AddOffsetsToTxn = 25, 0..=4;
    EndTxn = 26, 0..=5;
    WriteTxnMarkers = 27, 1..=1;
    TxnOffsetCommit = 28, 0..=5;
    DescribeAcls = 29, 1..=3;
    CreateAcls = 30, 1..=3;
    DeleteAcls = 31, 1..=3;
    DescribeConfigs = 32, 1..=4;
    AlterConfigs = 33, 0..=2;
    AlterReplicaLogDirs = 34, 1..=2;
    DescribeLogDirs = 35, 1..=4;
    SaslAuthenticate = 36, 0..=2;
    CreatePartitions = 37, 0..=3;
    DeleteGroups = 42, 0..=2;
    ElectLeaders = 43, 0..=2;
    IncrementalAlterConfigs = 44, 0..=1;
    AlterPartitionReassignments = 45, 0..=1;
    ListPartitionReassignments = 46, 0..=0;
    OffsetDelete = 47, 0..=0;
    DescribeClientQuotas = 48, 0..=1;
    AlterClientQuotas = 49, 0..=1;
    DescribeUserScramCredentials = 50, 0..=0;
    AlterUserScramCredentials = 51, 0..=0;
    DescribeQuorum = 55, 0..=2;
    DescribeCluster = 60, 0..=2;
    DescribeProducers = 61, 0..=0;
    DescribeTransactions = 65, 0..=0;
    ListTransactions = 66, 0..=2;
    ConsumerGroupHeartbeat = 68, 0..=1;
    ConsumerGroupDescribe = 69, 0..=1;
    ListConfigResources = 74, 0..=1;
    DescribeTopicPartitions = 75, 0..=0;
    ShareGroupHeartbeat = 76, 1..=1;
    ShareGroupDescribe = 77, 1..=1;
    ShareFetch = 78, 1..=2;
    ShareAcknowledge = 79, 1..=2;
    DescribeShareGroupOffsets = 90, 0..=1;
    AlterShareGroupOffsets = 91, 0..=0;
    DeleteShareGroupOffsets = 92, 0..=0;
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
