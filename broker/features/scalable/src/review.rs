//! Reviews one scalable topic: finishes interrupted changes, splits and merges segments by load, and deletes
//! sealed segments that have expired.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_log::managed_ledger::{Retention, StoredLedgers};
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::scalable::{Layout, Scaler, Segment};
use magnetar_broker_topic::READER_GRACE_PERIOD;
use magnetar_broker_topic::policies::{AutoScale, Traffic};
use magnetar_common::layout;
use magnetar_common::topic_name::TopicName;

use super::Scalable;
use super::control::Control;
use super::orders::{Order, order, order_all};

/// Minimum interval between reviews of a topic that may need a merge. The interval is a tenth of the topic's
/// merge window, up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Maximum interval between attempts to delete sealed segments. Checking a sealed segment loads it, so the
/// interval doubles after each unsuccessful attempt. The cap also ensures that retention changes are noticed.
const COLLECT_PAUSE_MAX: Duration = Duration::from_secs(10 * 60);

/// Maximum number of segments that are deleted under one lock of the topic, because other requests wait for
/// that lock.
const COLLECTED_MAX: usize = 64;

/// The state that is carried from one review of a topic to the next.
#[derive(Default)]
pub(super) struct ReviewHistory {
    scaler: Scaler,
    collect_at: Duration,
    /// The current backoff before a sealed segment that was still needed is checked again.
    collect_pause: Duration,
}

/// Reviews a topic. Returns the delay until the next review, or `None` if no review is needed until something
/// changes.
pub(super) async fn review(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    history: &mut ReviewHistory,
) -> Result<Option<Duration>, CallError> {
    let Some((mut record, _)) = service.store.scalable(topic).await? else { return Ok(None) };
    if record.deleted {
        let control = Control::take_without_resuming(service, topic).await?;
        if control.record.deleted {
            return control.delete(true).await.map(|()| None);
        }
        // The deletion has ended since the record was read, and a new topic has the name.
        record = control.record;
    }
    if record.pending.is_some() || !record.leftovers.is_empty() {
        let mut control = Control::take(service, topic).await?;
        control.delete_leftovers().await?;
        record = control.record;
    }
    let policies = service.policies.of(topic).await?;
    let policy = policies.auto_scale.unwrap_or_default();
    let consumers = Scalable::of(service).groups.largest(topic);
    let scaled = if policy.enabled {
        scale(service, topic, &record.layout, consumers, &policy, &mut history.scaler).await
    } else {
        Ok(())
    };
    // Sealed segments are collected even if scaling failed, because the failure may have been a segment or
    // topic limit.
    let active = record.layout.active().len();
    let has_sealed = active < record.layout.segments.len();
    if has_sealed && service.clock.now() >= history.collect_at {
        // The retention is read after the check, so that it is at least as new as the valid view.
        let again = if service.fitness.view.policies.holds_at(service.clock.now()) {
            let retention = service.policies.of(topic).await?.retention;
            collect(service, topic, retention, &mut history.collect_pause).await?
        } else {
            PAUSE_MIN
        };
        history.collect_at = service.clock.now() + again;
    }
    scaled?;
    let collects = has_sealed.then(|| history.collect_at.saturating_sub(service.clock.now()));
    // A topic with several consumers is reviewed again, because they may be waiting for a split cooldown to
    // end.
    let pause = Duration::from_millis(policy.merge_window_ms / 10).clamp(PAUSE_MIN, PAUSE_MAX);
    Ok((active > 1 || consumers > 1).then_some(pause).into_iter().chain(collects).min())
}

async fn scale(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    layout: &Layout,
    consumers: usize,
    policy: &AutoScale,
    scaler: &mut Scaler,
) -> Result<(), CallError> {
    let active = layout.active();
    let names = active.iter().map(|segment| layout.name_of(topic, segment)).collect();
    let traffic: Vec<Traffic> = order_all(service, names, &Order::Traffic).await?;
    let traffic: BTreeMap<u64, Traffic> = active.iter().map(|segment| segment.id).zip(traffic).collect();
    let steps = scaler.decide(layout, &traffic, consumers, policy, service.clock.unix_ms());
    if steps.is_empty() {
        return Ok(());
    }
    let mut control = Control::take(service, topic).await?;
    // The layout changed in the meantime, so the traffic statistics are outdated.
    if control.record.layout.epoch != layout.epoch {
        return Ok(());
    }
    tracing::info!(%topic, ?steps, ?traffic, consumers, "scaling the topic's segments to match its load");
    let mut change = control.plan(&steps)?;
    control.place(&mut change).await?;
    control.change(change).await
}

/// Deletes sealed segments that are fully consumed and past their retention, oldest first. Returns the delay
/// until the next attempt.
async fn collect(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    retention: Retention,
    pause: &mut Duration,
) -> Result<Duration, CallError> {
    let mut control = Control::take(service, topic).await?;
    let layout = &control.record.layout;
    let now_ms = service.clock.unix_ms();
    let mut sizes = Sizes::read(service, topic, layout, retention).await?;
    let mut leaving = BTreeSet::new();
    let mut again = COLLECT_PAUSE_MAX;
    *pause = (*pause * 2).clamp(PAUSE_MIN, COLLECT_PAUSE_MAX);
    for segment in &layout.segments {
        let is_next = leaving.len() < COLLECTED_MAX && layout.is_removable(segment, &leaving);
        let Some(sealed) = segment.sealed.filter(|_| is_next) else { continue };
        let retained =
            if sizes.is_beyond(segment) { Duration::ZERO } else { retention.time.unwrap_or(Duration::MAX) };
        // A sealed segment is kept for a minimum time, so that readers that have not received the new layout
        // yet can still find it.
        let left = retained
            .max(READER_GRACE_PERIOD)
            .saturating_sub(Duration::from_millis(now_ms.saturating_sub(sealed.ms)));
        if !left.is_zero() {
            again = again.min(left);
        } else if order(service, &layout.name_of(topic, segment), &Order::Spent).await? {
            leaving.insert(segment.id);
            sizes.stored.remove(&segment.id);
        } else {
            again = again.min(*pause);
        }
    }
    if leaving.is_empty() {
        return Ok(again);
    }
    *pause = Duration::ZERO;
    let names = leaving.iter().filter_map(|id| Some(layout.name_of(topic, layout.get(*id)?).to_string()));
    let names = Vec::from_iter(names);
    control.record.leftovers.extend(names);
    control.record.layout.remove(&leaving);
    control.delete_leftovers().await.map(|()| Duration::ZERO)
}

/// The segment sizes for size-based retention. The limit applies per active segment, including its ancestors.
#[derive(Default)]
struct Sizes {
    /// The total size of each segment's closed ledgers, by segment id.
    stored: BTreeMap<u64, u64>,
    /// Number of bytes to retain for the whole topic, or `None` for no limit.
    kept: Option<u64>,
}

impl Sizes {
    /// Reads the sizes from the segments' metadata records, without loading any segment.
    async fn read(
        node: &Arc<BrokerService>,
        topic: &TopicName,
        layout: &Layout,
        retention: Retention,
    ) -> Result<Self, StoreError> {
        let kept = retention.size_bytes.map(|size| size.saturating_mul(layout.active().len() as u64));
        let mut stored = BTreeMap::new();
        for segment in layout.segments.iter().filter(|_| kept.is_some_and(|kept| kept > 0)) {
            let name = layout.name_of(topic, segment).managed_ledger_name();
            let record = node.metadata.get(&layout::managed_ledger(&name)).await?;
            // A record that cannot be decoded counts as empty, which errs towards retaining more.
            let Some(record) = record else { continue };
            let ledgers = StoredLedgers::read(&node.metadata, &name, &record.bytes).await.ok();
            stored.extend(ledgers.map(|ledgers| (segment.id, ledgers.size_bytes())));
        }
        Ok(Sizes { stored, kept })
    }

    /// Returns whether the other segments alone hold at least the retention size, so that this segment need
    /// not be retained.
    fn is_beyond(&self, segment: &Segment) -> bool {
        let others = self.stored.iter().filter(|(id, _)| **id != segment.id).map(|(_, size)| size);
        self.kept.is_some_and(|kept| others.sum::<u64>() >= kept)
    }
}
