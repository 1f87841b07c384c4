//! The requests that are served, with their versions.

use std::ops::RangeInclusive;

macro_rules! apis {
    ($($name:ident = $key:literal, $versions:expr;)*) => {
        /// A kind of request. Its number is the protocol's API key.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[expect(missing_docs, reason = "the protocol's names")]
        pub enum Api { $($name = $key,)* }

        impl Api {
            /// Each with the versions that are served.
            pub const ALL: &[(Api, RangeInclusive<i16>)] = &[$((Api::$name, $versions),)*];
        }
    };
}

apis! {
    // From version 13 on these two name topics by their ids.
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
    /// `None`: it is not served in this version.
    pub fn served(key: i16, version: i16) -> Option<Api> {
        let found =
            Self::ALL.iter().find(|(api, versions)| *api as i16 == key && versions.contains(&version));
        found.map(|(api, _)| *api)
    }

    /// Key, lowest and highest version as clients are told them. Produce is announced from version 0: librdkafka takes a higher
    /// minimum to mean that nothing may be compressed.
    pub fn announced() -> impl Iterator<Item = (i16, i16, i16)> {
        Self::ALL.iter().map(|(api, versions)| {
            (*api as i16, if *api == Api::Produce { 0 } else { *versions.start() }, *versions.end())
        })
    }
}
