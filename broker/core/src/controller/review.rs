//! A controller's look at one topic: it finishes what was begun, splits and merges by load, and lets sealed segments go.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::{Retention, StoredLedgers};
use magnetar_broker_topic::READERS_BACK;
use magnetar_broker_topic::policies::{AutoScale, Traffic};
use magnetar_common::layout;
use magnetar_common::topic_name::TopicName;

use super::control::Control;
use super::orders::{Order, order, order_all};
use crate::namespace::StoreError;
use crate::scalable::{Layout, Scaler, Segment};
use crate::service::BrokerService;
use crate::service::partitions::ChangeError;

/// Between two looks at a topic that may have to be merged: a tenth of its window for merges, within these.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Asking a sealed segment loads it. After each time in vain the next is later, up to this; and its retention may be changed.
const COLLECT_PAUSE_MAX: Duration = Duration::from_secs(10 * 60);

/// Segments that leave in one turn: others wait for it.
const COLLECTED_MAX: usize = 64;

/// What is remembered from one look to the next.
#[derive(Default)]
pub(super) struct Notes {
    scaler: Scaler,
    collect_at: Duration,
    /// After a sealed segment was still needed.
    collect_pause: Duration,
}

/// Gives the time until the next look; `None`: none is needed until something happens.
pub(super) async fn review(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    notes: &mut Notes,
) -> Result<Option<Duration>, ChangeError> {
    let Some((mut record, _)) = service.store.scalable(topic).await? else { return Ok(None) };
    if record.deleted {
        return Control::take_as_it_is(service, topic).await?.delete(true).await.map(|()| None);
    }
    if record.pending.is_some() || !record.leftovers.is_empty() {
        let mut control = Control::take(service, topic).await?;
        control.delete_leftovers().await?;
        record = control.record;
    }
    let policies = service.policies.of(topic).await?;
    let policy = policies.auto_scale.unwrap_or_default();
    let consumers = service.scalable.groups.largest(topic);
    let scaled = match policy.enabled {
        true => scale(service, topic, &record.layout, consumers, &policy, &mut notes.scaler).await,
        false => Ok(()),
    };
    // Also after a failure: it may have been for want of room.
    let active = record.layout.active().len();
    let has_sealed = active < record.layout.segments.len();
    if has_sealed && service.clock.now() >= notes.collect_at {
        let again = collect(service, topic, policies.retention, &mut notes.collect_pause).await?;
        notes.collect_at = service.clock.now() + again;
    }
    scaled?;
    let collects = has_sealed.then(|| notes.collect_at.saturating_sub(service.clock.now()));
    // Consumers may be waiting for a cooldown to end.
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
) -> Result<(), ChangeError> {
    let active = layout.active();
    let names = active.iter().map(|segment| layout.name_of(topic, segment)).collect();
    let traffic: Vec<Traffic> = order_all(service, names, &Order::Traffic).await?;
    let traffic: BTreeMap<u64, Traffic> = active.iter().map(|segment| segment.id).zip(traffic).collect();
    let steps = scaler.decide(layout, &traffic, consumers, policy, service.clock.unix_ms());
    if steps.is_empty() {
        return Ok(());
    }
    let mut control = Control::take(service, topic).await?;
    // Somebody has changed it meanwhile: the figures are of another layout.
    if control.record.layout.epoch != layout.epoch {
        return Ok(());
    }
    tracing::info!(%topic, ?steps, ?traffic, consumers, "its segments do not fit its load");
    let mut change = control.plan(&steps)?;
    control.place(&mut change).await?;
    control.change(change).await
}

/// Deletes sealed segments, oldest first, that are consumed and past their retention. Gives the time until it is worth doing again.
async fn collect(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    retention: Retention,
    pause: &mut Duration,
) -> Result<Duration, ChangeError> {
    let mut control = Control::take(service, topic).await?;
    let (layout, now_ms) = (&control.record.layout, service.clock.unix_ms());
    let mut sizes = Sizes::read(service, topic, layout, retention).await?;
    let (mut leaving, mut again) = (BTreeSet::new(), COLLECT_PAUSE_MAX);
    *pause = (*pause * 2).clamp(PAUSE_MIN, COLLECT_PAUSE_MAX);
    for segment in &layout.segments {
        let is_next = leaving.len() < COLLECTED_MAX && layout.is_next_to_leave(segment, &leaving);
        let Some(sealed) = segment.sealed.filter(|_| is_next) else { continue };
        let retained =
            if sizes.is_beyond(segment) { Duration::ZERO } else { retention.time.unwrap_or(Duration::MAX) };
        // Readers that have not heard of the change yet must find it.
        let left = retained
            .max(READERS_BACK)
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

/// For a retention by size, which each active segment may use up together with what it came of.
#[derive(Default)]
struct Sizes {
    /// Bytes of closed ledgers, by segment.
    stored: BTreeMap<u64, u64>,
    /// `None`: no limit.
    kept: Option<u64>,
}

impl Sizes {
    /// From the segments' records: none is loaded.
    async fn read(
        service: &Arc<BrokerService>,
        topic: &TopicName,
        layout: &Layout,
        retention: Retention,
    ) -> Result<Self, StoreError> {
        let kept = retention.size_bytes.map(|size| size.saturating_mul(layout.active().len() as u64));
        let mut stored = BTreeMap::new();
        for segment in layout.segments.iter().filter(|_| kept.is_some_and(|kept| kept > 0)) {
            let name = layout.name_of(topic, segment).managed_ledger_name();
            let record = service.metadata.get(&layout::managed_ledger(&name)).await?;
            // What cannot be understood counts for nothing, which keeps more.
            let ledgers = record.and_then(|record| StoredLedgers::decode(&name, &record.bytes).ok());
            stored.extend(ledgers.map(|ledgers| (segment.id, ledgers.size_bytes())));
        }
        Ok(Sizes { stored, kept })
    }

    /// Whether as much as is to be kept stays without it.
    fn is_beyond(&self, segment: &Segment) -> bool {
        let others = self.stored.iter().filter(|(id, _)| **id != segment.id).map(|(_, size)| size);
        self.kept.is_some_and(|kept| others.sum::<u64>() >= kept)
    }
}
