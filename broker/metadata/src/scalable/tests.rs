//! Tests the layout, group and scaler state machines without a broker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use magnetar_broker_topic::policies::{AutoScale, Traffic};
use magnetar_common::topic_name::TopicName;
use proptest::prelude::*;
use serde_json::json;

use super::Progress::{Drained, Silent, Unread};
use super::layout::SEGMENTS_MAX;
use super::*;

const MINUTE: u64 = 60_000;

fn topic() -> TopicName {
    "topic://a/b/t".parse().unwrap()
}

fn changed(layout: &Layout, steps: &[Step], now_ms: u64) -> Layout {
    let mut next = layout.clone();
    next.apply(layout.plan(steps).unwrap(), now_ms);
    next
}

/// Returns a layout that starts with this many segments and has had each step applied in turn.
fn layout(segments: u32, steps: &[Step]) -> Layout {
    steps.iter().fold(Layout::new(segments, 0).unwrap(), |layout, step| changed(&layout, &[*step], 0))
}

fn names(layout: &Layout) -> Vec<String> {
    layout.names(&topic()).iter().map(ToString::to_string).collect()
}

#[test]
fn a_split_halves_a_range_and_a_merge_joins_two() {
    let layout = layout(1, &[Step::Split(0), Step::Split(2), Step::Merge(3, 1)]);
    let ends = ["0000-ffff-0", "0000-7fff-1", "8000-ffff-2", "8000-bfff-3", "c000-ffff-4", "0000-bfff-5"];
    assert_eq!(names(&layout), ends.map(|end| format!("segment://a/b/t/{end}")));
    assert_eq!(Vec::from_iter(layout.active().iter().map(|segment| segment.id)), [5, 4]);
    assert_eq!(
        (layout.epoch, &layout.children()[&1], &layout.segments[5].parents),
        (3, &vec![5], &vec![1, 3])
    );
}

#[test]
fn an_invalid_step_is_rejected_with_the_reason() {
    let three = layout(3, &[Step::Split(0)]);
    let cases = [
        (Step::Split(0), "is sealed"),
        (Step::Split(9), "no segment 9"),
        (Step::Merge(3, 1), "not adjacent"),
        (Step::Merge(1, 1), "segment 1"),
        (Step::Rebucket(1, 0), "1 to 1024 buckets"),
    ];
    for (step, reason) in cases {
        assert!(three.plan(&[step]).unwrap_err().to_string().contains(reason), "{step:?}");
    }
    let narrow = layout(1, &Vec::from_iter([0].into_iter().chain((1..31).step_by(2)).map(Step::Split)));
    assert!(narrow.plan(&[Step::Split(31)]).unwrap_err().to_string().contains("one key hash"));
    assert!(Layout::new(0, 0).is_err() && Layout::new(1_025, 0).is_err());
    let half = Layout::new(1_024, 0).unwrap();
    let full = changed(&half, &Vec::from_iter((0..512).map(Step::Split)), 0);
    assert_eq!(full.segments.len(), SEGMENTS_MAX);
    assert!(full.plan(&[Step::Split(600)]).unwrap_err().to_string().contains("sealed segments are removed"));
}

#[test]
fn a_regular_topic_is_its_partitions_and_they_are_the_parents_of_all_after_a_migration() {
    assert_eq!(names(&Layout::of_regular(0, 0)), ["persistent://a/b/t"]);
    let mut layout = Layout::of_regular(2, 0);
    layout.apply(layout.migration().unwrap(), 0);
    let after = ["persistent://a/b/t-partition-0", "persistent://a/b/t-partition-1"];
    assert_eq!(
        names(&layout),
        [after, ["segment://a/b/t/0000-7fff-2", "segment://a/b/t/8000-ffff-3"]].concat()
    );
    assert!(layout.epoch > 2 && layout.active().iter().all(|segment| segment.parents == [0, 1]));
    let many = Layout::of_regular(100_000, 0);
    assert!(many.segments.iter().all(|segment| segment.first <= segment.last) && many.migration().is_err());
}

#[test]
fn a_sealed_segment_leaves_only_after_its_parents() {
    let mut layout = layout(1, &[Step::Split(0), Step::Merge(1, 2)]);
    let may_leave = |layout: &Layout, id, after: &[u64]| {
        layout.is_removable(layout.get(id).unwrap(), &after.iter().copied().collect())
    };
    assert!(may_leave(&layout, 0, &[]) && !may_leave(&layout, 1, &[]) && may_leave(&layout, 1, &[0]));
    assert!(!may_leave(&layout, 3, &[0, 1, 2]), "the segment is active");
    layout.remove(&BTreeSet::from([0]));
    assert!(may_leave(&layout, 1, &[]) && layout.epoch == 3);
}

/// A record as the first release with scalable topics writes it. Later releases must be able to read it.
const FORMAT_1: &str = r#"{"format":1,"createdMs":5,"layout":{"epoch":1,"nextId":3,"partitions":0,"segments":[
{"id":0,"first":0,"last":65535,"buckets":1,"created":{"epoch":0,"ms":5},"sealed":{"epoch":1,"ms":7}},
{"id":1,"first":0,"last":65535,"buckets":1,"parents":[0],"created":{"epoch":1,"ms":7}}]},
"subscriptions":{"s":{"k":"v"}},"properties":{"team":"a"},"pending":{"children":[
{"id":2,"first":0,"last":65535,"buckets":4,"parents":[1],"created":{"epoch":1,"ms":7}}]},
"leftovers":["segment://a/b/t/0000-ffff-9"],"deleted":true}"#;

#[test]
fn the_first_format_is_read_and_written_as_it_was() {
    let record = Record::decode(FORMAT_1.as_bytes()).unwrap();
    assert_eq!(
        record.pending,
        Some(Layout { next_id: 2, ..record.layout.clone() }.plan(&[Step::Rebucket(1, 4)]).unwrap())
    );
    assert_eq!(serde_json::to_string(&record).unwrap(), FORMAT_1.replace('\n', ""));
}

#[test]
fn a_record_that_is_newer_or_would_lose_keys_is_not_used() {
    let error_for =
        |old: &str, new: &str| Record::decode(FORMAT_1.replace(old, new).as_bytes()).unwrap_err().to_string();
    assert!(error_for(r#""format":1,"createdMs":5"#, r#""format":2"#).contains("newer release"));
    assert!(error_for(r#""id":1,"first":0"#, r#""id":1,"first":1"#).contains("each key exactly once"));
    assert!(error_for(r#""nextId":3"#, r#""nextId":1"#).contains("out of order"));
}

fn streams(layout: Layout, members: &[&str]) -> Group<u32> {
    let mut group = Group::new(Arc::new(layout), Reading::Stream);
    for (address, name) in (1..).zip(members) {
        group.join(name, address);
    }
    group
}

/// Returns the changed assignments, as member addresses with segment ids.
fn assignments(group: &mut Group<u32>) -> Vec<(u32, Vec<u64>)> {
    let ids = |assignment: Assignment| assignment.segments.iter().map(|(id, _)| *id).collect();
    group.take_assignments().into_iter().map(|(address, assignment)| (address, ids(assignment))).collect()
}

#[test]
fn consumers_share_the_segments_and_few_are_reassigned() {
    let mut group = streams(layout(4, &[]), &["a"]);
    assert_eq!(assignments(&mut group), [(1, vec![0, 1, 2, 3])]);
    group.join("b", 2);
    assert_eq!(assignments(&mut group), [(1, vec![0, 1]), (2, vec![2, 3])]);
    group.join("c", 3);
    assert_eq!(assignments(&mut group).len(), 2, "one member loses a segment and another gains it");
    group.leave("c", &3);
    assert_eq!(assignments(&mut group).len(), 1);
    group.join("b", 4);
    group.leave("b", &2);
    assert_eq!(
        assignments(&mut group),
        [(4, vec![2, 3])],
        "the member reconnected before its old connection was noticed as lost"
    );
}

#[test]
fn children_are_assigned_when_all_their_parents_are_drained() {
    let mut group = streams(layout(2, &[]), &["a", "b"]);
    assert_eq!(assignments(&mut group), [(1, vec![0]), (2, vec![1])]);
    group.on_layout(Arc::new(layout(2, &[Step::Merge(0, 1), Step::Split(2)])));
    assert_eq!(
        (assignments(&mut group), Vec::from_iter(group.awaited())),
        (vec![], vec![(0, Some(Unread)), (1, Some(Unread))])
    );
    group.on_progress(0, Drained);
    assert_eq!(assignments(&mut group), [(1, vec![])]);
    group.on_progress(1, Drained);
    assert_eq!((assignments(&mut group), Vec::from_iter(group.awaited())), (vec![], vec![(2, None)]));
    group.on_progress(2, Drained);
    assert_eq!(assignments(&mut group), [(1, vec![3]), (2, vec![4])], "the empty segment was never assigned");
}

#[test]
fn a_silent_consumer_briefly_loses_its_segment_and_no_other_consumer_gets_it() {
    let mut group = streams(layout(1, &[Step::Split(0)]), &["a", "b"]);
    group.on_progress(0, Unread);
    assert_eq!(assignments(&mut group), [(1, vec![0]), (2, vec![])]);
    group.on_progress(0, Silent);
    assert_eq!(assignments(&mut group), [(1, vec![])]);
    group.on_progress(0, Unread);
    assert_eq!(assignments(&mut group), [(1, vec![0])]);
}

#[test]
fn consumers_without_a_segment_share_one_by_its_buckets_or_wait() {
    let mut group = streams(layout(1, &[Step::Rebucket(0, 2)]), &["a", "b", "c"]);
    group.on_progress(0, Drained);
    let assignment = |group: &mut Group<u32>| {
        Vec::from_iter(group.take_assignments().into_iter().map(|(to, assignment)| (to, assignment.segments)))
    };
    assert_eq!(assignment(&mut group), [(1, vec![(1, true)]), (2, vec![(1, true)]), (3, vec![])]);
    group.leave("a", &1);
    assert_eq!(assignment(&mut group), [(3, vec![(1, true)])]);
    group.leave("b", &2);
    assert_eq!(assignment(&mut group), [(3, vec![(1, false)])]);
}

#[test]
fn checkpoint_consumers_get_all_segments_and_keep_them_through_changes() {
    let mut group = Group::new(Arc::new(layout(4, &[])), Reading::Checkpoint);
    group.join("a", 1);
    assignments(&mut group);
    group.join("b", 2);
    assignments(&mut group);
    group.on_layout(Arc::new(layout(4, &[Step::Merge(0, 1)])));
    assert_eq!((assignments(&mut group), group.awaited().count()), (vec![(1, vec![0, 1, 4])], 0));
}

proptest! {
    /// Checks that, for any order of events, a key never has two readers, no segment is read before its
    /// ancestors, and every segment is eventually read.
    #[test]
    fn no_segment_is_read_before_its_ancestors_and_none_is_left_out(events in prop::collection::vec((0..6u8, 0..64usize), 0..80)) {
        let mut layout = layout(2, &[]);
        let mut group = streams(layout.clone(), &["0"]);
        let mut drained = BTreeSet::new();
        let mut held = BTreeMap::<u32, Vec<u64>>::new();
        let ending = std::iter::repeat_n((4, 0), 200);
        for (event, n) in events.into_iter().chain(ending) {
            let active = Vec::from_iter(layout.active().iter().map(|segment| segment.id));
            let awaited = Vec::from_iter(group.awaited());
            let at = n % active.len();
            let member = n as u32 % 3 + 2;
            match event {
                0 | 1 => {
                    let step = if event == 0 { Step::Split(active[at]) } else { Step::Merge(active[at], active[n / 2 % active.len()]) };
                    if layout.plan(&[step]).is_ok() {
                        layout = changed(&layout, &[step], 0);
                        group.on_layout(Arc::new(layout.clone()));
                    }
                }
                2 => group.join(&member.to_string(), member),
                3 => {
                    group.leave(&member.to_string(), &member);
                    held.remove(&member);
                }
                _ => if let Some((id, _)) = awaited.get(n % awaited.len().max(1)) {
                    group.on_progress(*id, if event == 4 { Drained } else { [Unread, Silent][n % 2] });
                    drained.extend((event == 4).then_some(*id));
                },
            }
            held.extend(assignments(&mut group));
            let all = Vec::from_iter(held.values().flatten());
            prop_assert_eq!(all.len(), BTreeSet::from_iter(&all).len());
            for id in all {
                prop_assert!(layout.get(*id).unwrap().parents.iter().all(|parent| drained.contains(parent)));
            }
        }
        let read = BTreeSet::from_iter(held.into_values().flatten());
        prop_assert_eq!(read, layout.active().iter().map(|segment| segment.id).collect());
    }
}

/// A simulated topic that is reviewed every 10 s, with a given message rate for each segment.
struct SimulatedTopic {
    layout: Layout,
    scaler: Scaler,
    policy: AutoScale,
    consumers: usize,
    now_ms: u64,
}

impl SimulatedTopic {
    fn new(policy: serde_json::Value) -> Self {
        let policy = AutoScale::new(&[Some(&policy)]);
        SimulatedTopic { layout: layout(1, &[]), scaler: Scaler::default(), policy, consumers: 0, now_ms: 0 }
    }

    /// Simulates this many minutes, and returns the resulting number of active segments.
    fn run(&mut self, minutes: u64, rate: impl Fn(&Segment) -> u64) -> usize {
        for _ in 0..minutes * 6 {
            self.now_ms += MINUTE / 6;
            let of = |segment: &Segment| {
                (segment.id, Traffic { messages_in: rate(segment), ..Traffic::default() })
            };
            let traffic = self.layout.active().into_iter().map(of).collect();
            let steps = self.scaler.decide(&self.layout, &traffic, self.consumers, &self.policy, self.now_ms);
            if !steps.is_empty() {
                self.layout = changed(&self.layout, &steps, self.now_ms);
            }
        }
        self.layout.active().len()
    }
}

fn evenly(rate: u64) -> impl Fn(&Segment) -> u64 {
    move |segment| rate * u64::from(segment.width()) / 65_536
}

#[test]
fn segments_double_each_minute_until_none_is_hot_and_halve_when_they_have_been_cold() {
    let mut topic = SimulatedTopic::new(json!({}));
    assert_eq!(topic.run(10, evenly(9_000)), 1);
    assert_eq!([1, 1, 1, 10].map(|minutes| topic.run(minutes, evenly(70_000))), [2, 4, 8, 8]);
    assert_eq!(topic.run(4, evenly(10)), 8);
    assert_eq!(topic.run(1, evenly(9_000)), 8, "a busy minute restarts the merge window");
    assert_eq!([5, 1, 6, 6].map(|minutes| topic.run(minutes, evenly(10))), [8, 4, 2, 1]);
}

#[test]
fn one_hot_key_causes_two_splits_and_no_more() {
    let mut topic = SimulatedTopic::new(json!({}));
    let one_key =
        |segment: &Segment| if (segment.first..=segment.last).contains(&777) { 500_000 } else { 100 };
    topic.run(600, one_key);
    let splits = topic.layout.children().values().filter(|children| children.len() == 2).count();
    assert_eq!((splits, topic.layout.segments.len()), (2, 6), "the two cold segments are merged once");
}

#[test]
fn thresholds_that_overlap_do_not_make_a_topic_flap() {
    let mut topic =
        SimulatedTopic::new(json!({"splitMsgRateInThreshold": 100, "mergeMsgRateInThreshold": 100}));
    assert_eq!((topic.run(600, evenly(120)), topic.layout.epoch), (2, 1));
}

#[test]
fn every_consumer_gets_and_keeps_a_segment_within_the_bounds() {
    let mut topic = SimulatedTopic::new(json!({"minSegments": 2, "maxSegments": 6}));
    topic.consumers = 5;
    assert_eq!(topic.run(60, evenly(0)), 5);
    topic.consumers = 50;
    assert_eq!(topic.run(60, evenly(0)), 6);
    topic.consumers = 0;
    assert_eq!(topic.run(60, evenly(0)), 2);
}

#[test]
fn a_member_learns_the_segments_of_a_recreated_topic_even_if_their_ids_are_the_same() {
    let layout = |segments| Arc::new(Layout::new(segments, 0).expect("a valid number of segments"));
    let mut group = Group::new(layout(2), Reading::Stream);
    group.join("a", 'a');
    group.join("b", 'b');
    group.take_assignments();
    group.on_layout(layout(1));
    group.forget_progress();
    let sent = group.take_assignments();
    let (_, assignment) = sent.iter().find(|(member, _)| *member == 'a').expect("the member is notified");
    assert_eq!((&assignment.segments[..], assignment.layout.segments.len()), (&[(0, false)][..], 1));
}
