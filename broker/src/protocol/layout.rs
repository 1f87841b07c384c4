//! A regular topic as clients of Pulsar 5 see it (PIP-475): its partitions are segments, a plain topic is the only one.

use magnetar_common::topic_name::TopicName;
use magnetar_proto::pulsar::api;

use crate::namespace::Owner;

/// Keys have 16-bit hashes there.
const HASHES: u64 = 1 << 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) topic: TopicName,
    /// 0: the topic is plain.
    pub(super) partitions: u32,
}

impl Layout {
    /// Clients pass over a layout that is older than theirs. Topics never lose partitions, so their number tells.
    pub(super) fn epoch(&self) -> u64 {
        self.partitions.into()
    }

    pub(super) fn segments(&self) -> u32 {
        self.partitions.max(1)
    }

    /// What the whole is called there, whatever name the client used. Java's client takes no other scheme.
    pub(super) fn scalable_name(&self) -> String {
        format!("topic://{}/{}", self.topic.namespace(), self.topic.local())
    }

    /// `controller`: the broker that assigns segments to consumers; `None`: any.
    pub(super) fn dag(&self, now_ms: u64, controller: Option<Owner>) -> api::ScalableTopicDag {
        let segment = |id| {
            let (hash_start, hash_end) = self.hashes(id);
            api::SegmentInfoProto {
                segment_id: id.into(),
                hash_start,
                hash_end,
                state: api::SegmentState::Active as i32,
                created_at_ms: now_ms,
                legacy_topic_name: Some(self.name_of(id)),
                ..Default::default()
            }
        };
        api::ScalableTopicDag {
            epoch: self.epoch(),
            segments: (0..self.segments()).map(segment).collect(),
            controller_broker_url_tls: controller.as_ref().and_then(|broker| broker.broker_url_tls.clone()),
            controller_broker_url: controller.map(|broker| broker.broker_url),
            ..Default::default()
        }
    }

    /// Some of the segments, for one consumer.
    pub(super) fn assignment(&self, segments: impl Iterator<Item = u32>) -> api::ScalableConsumerAssignment {
        let segment = |id| {
            let (hash_start, hash_end) = self.hashes(id);
            api::ScalableAssignedSegment {
                segment_id: id.into(),
                hash_start,
                hash_end,
                segment_topic: self.name_of(id),
                bucket_ranges: Vec::new(),
            }
        };
        api::ScalableConsumerAssignment {
            layout_epoch: self.epoch(),
            segments: segments.map(segment).collect(),
        }
    }

    fn name_of(&self, id: u32) -> String {
        match self.partitions {
            0 => self.topic.to_string(),
            _ => self.topic.with_partition(id).to_string(),
        }
    }

    /// For people to read, both ends included: such segments get their keys by the hash modulo their number.
    fn hashes(&self, id: u32) -> (u32, u32) {
        let start = |id: u64| id * HASHES / u64::from(self.segments());
        let (first, next) = (start(id.into()), start(u64::from(id) + 1));
        // With more segments than hashes some share one.
        let last = next.saturating_sub(1).max(first);
        (u32::try_from(first).unwrap_or(u32::MAX), u32::try_from(last).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(partitions: u32) -> Layout {
        Layout { topic: "t".parse().expect("a topic name"), partitions }
    }

    #[test]
    fn a_plain_topic_is_one_segment_with_all_hashes() {
        let dag = layout(0).dag(7, None);
        assert_eq!(dag.segments.len(), 1);
        let segment = &dag.segments[0];
        assert_eq!((segment.segment_id, segment.hash_start, segment.hash_end), (0, 0, 0xffff));
        assert_eq!(segment.legacy_topic_name(), "persistent://public/default/t");
        assert_eq!(layout(0).scalable_name(), "topic://public/default/t");
    }

    #[test]
    fn partitions_are_segments_side_by_side() {
        for partitions in [1, 3, 1024, 65_536] {
            let dag = layout(partitions).dag(7, None);
            assert_eq!(dag.segments.len(), partitions as usize);
            let mut next = 0;
            for (id, segment) in dag.segments.iter().enumerate() {
                assert_eq!((segment.segment_id, segment.hash_start), (id as u64, next));
                assert!(segment.legacy_topic_name().ends_with(&format!("/t-partition-{id}")));
                next = segment.hash_end + 1;
            }
            assert_eq!(next, 0x1_0000);
        }
    }

    #[test]
    fn more_partitions_than_hashes_have_ranges_too() {
        let dag = layout(100_000).dag(7, None);
        assert!(dag.segments.iter().all(|segment| segment.hash_start <= segment.hash_end));
        assert_eq!(dag.segments[99_999].hash_end, 0xffff);
    }
}
