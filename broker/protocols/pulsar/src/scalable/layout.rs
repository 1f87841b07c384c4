//! Converts segment layouts and assignments to the protocol messages of Pulsar 5.

use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_metadata::scalable::{Assignment, Layout, Segment};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::api;

/// Converts a layout to its protocol message. `controller` is the broker that assigns segments to consumers,
/// or `None` if any broker may be used.
pub(crate) fn dag(topic: &TopicName, layout: &Layout, controller: Option<Owner>) -> api::ScalableTopicDag {
    let mut children = layout.children();
    let info = |segment: &Segment| {
        let state = if segment.is_active() { api::SegmentState::Active } else { api::SegmentState::Sealed };
        api::SegmentInfoProto {
            segment_id: segment.id,
            hash_start: segment.first.into(),
            hash_end: segment.last.into(),
            state: state as i32,
            parent_ids: segment.parents.clone(),
            child_ids: children.remove(&segment.id).unwrap_or_default(),
            created_at_epoch: segment.created.epoch,
            sealed_at_epoch: segment.sealed.map(|sealed| sealed.epoch),
            created_at_ms: segment.created.ms,
            sealed_at_ms: segment.sealed.map(|sealed| sealed.ms),
            legacy_topic_name: layout.is_legacy(segment).then(|| layout.name_of(topic, segment).to_string()),
            entry_bucket_splits: segment.bucket_ranges().skip(1).map(|(first, _)| first.into()).collect(),
        }
    };
    api::ScalableTopicDag {
        epoch: layout.epoch,
        segments: layout.segments.iter().map(info).collect(),
        controller_broker_url_tls: controller.as_ref().and_then(|broker| broker.broker_url_tls.clone()),
        controller_broker_url: controller.map(|broker| broker.broker_url),
        ..Default::default()
    }
}

pub(crate) fn assignment(topic: &TopicName, source: &Assignment) -> api::ScalableConsumerAssignment {
    let assigned = |(id, is_shared): &(u64, bool)| {
        let segment = source.layout.get(*id)?;
        let buckets = segment.bucket_ranges().filter(|_| *is_shared);
        Some(api::ScalableAssignedSegment {
            segment_id: segment.id,
            hash_start: segment.first.into(),
            hash_end: segment.last.into(),
            segment_topic: source.layout.name_of(topic, segment).to_string(),
            bucket_ranges: buckets
                .map(|(first, last)| api::IntRange { start: first.into(), end: last.into() })
                .collect(),
        })
    };
    api::ScalableConsumerAssignment {
        layout_epoch: source.layout.epoch,
        segments: source.segments.iter().filter_map(assigned).collect(),
    }
}
