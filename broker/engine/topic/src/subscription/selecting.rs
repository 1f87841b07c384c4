//! Connects the consumers' selectors to dispatch: admits consumers, and chooses among them for each entry.

use std::sync::Arc;

use super::Context;
use super::filter::{Filters, Selectors, Verdict};
use super::selection::{CLASSES_MAX, Selection};
use super::state::Subscription;
use crate::dispatch::{ConsumerId, EntryInfo, Offer};
use crate::error::TopicError;
use crate::request::SubscriptionType;

/// The filters of a subscription. They are built when they are first needed after a change.
#[derive(Default)]
pub(super) struct KnownFilters(Option<(bool, Option<Arc<Filters>>)>);

impl Subscription {
    /// Returns the current filters, or `None` if the subscription and its consumers want every message.
    pub(super) fn filters(&mut self, cx: &Context<'_>) -> Option<Arc<Filters>> {
        let has_entry_filter = cx.topic.policies.filter_by_properties;
        self.known_filters.0.take_if(|(had_entry_filter, _)| *had_entry_filter != has_entry_filter);
        let build = || {
            let wishes = self.selection.as_ref().map(|selection| selection.wishes()).unwrap_or_default();
            (has_entry_filter, Filters::new(&self.properties, has_entry_filter, wishes).map(Arc::new))
        };
        self.known_filters.0.get_or_insert_with(build).1.clone()
    }

    /// Checks that a consumer with this wish may join.
    pub(super) fn check_wish(&self, selectors: &Selectors, kind: SubscriptionType) -> Result<(), TopicError> {
        let selection = self.selection.as_deref();
        if self.consumers.is_empty()
            || selection.map_or(selectors.is_all(), |selection| selection.has_class(selectors))
        {
            return Ok(());
        }
        let reason = if kind == SubscriptionType::KeyShared {
            "all consumers of a Key_Shared subscription must have the same selector".to_owned()
        } else if selection.is_some_and(|selection| selection.classes() >= CLASSES_MAX) {
            format!(
                "the subscription's consumers have {CLASSES_MAX} different selectors already; close one of them"
            )
        } else {
            return Ok(());
        };
        Err(TopicError::NotAllowed(reason))
    }

    /// Records the wish of a consumer that is about to be added to the consumers.
    pub(super) fn add_wish(&mut self, consumer: ConsumerId, selectors: Selectors) {
        if self.selection.is_none() && selectors.is_all() {
            return;
        }
        let selection = self.selection.get_or_insert_with(|| {
            let mut selection = Box::<Selection>::default();
            for other in self.consumers.keys() {
                selection.join(*other, Selectors::default());
            }
            selection
        });
        selection.join(consumer, selectors);
        self.known_filters = KnownFilters::default();
    }

    pub(super) fn remove_wish(&mut self, consumer: ConsumerId) {
        if let Some(selection) = &mut self.selection {
            selection.leave(consumer);
            self.selection.take_if(|selection| selection.is_needless());
            self.known_filters = KnownFilters::default();
        }
    }

    /// Moves the parked entries that a consumer can take now to the replay set.
    pub(super) fn unpark(&mut self, cx: &Context<'_>) {
        if self.selection.is_none() || self.dispatcher.replay_len() > 0 {
            return;
        }
        let first = self.first_position(cx.ledgers());
        let Some(selection) = &mut self.selection else { return };
        selection.forget_before(first);
        for (position, tag) in selection.take_due(|consumer| self.dispatcher.room(consumer)) {
            self.dispatcher.replay(position, tag);
        }
    }

    /// Offers an entry to the consumers that want one of the messages in `ack_set`.
    pub(super) fn offer(
        &mut self,
        entry: &EntryInfo,
        verdict: Option<&Verdict>,
        ack_set: &[u64],
        cx: &Context<'_>,
    ) -> Offer {
        let Some((selection, verdict)) = self.selection.as_deref_mut().zip(verdict) else {
            return self.dispatcher.offer(entry);
        };
        let is_receiver = |class: &usize| {
            self.dispatcher.active().is_none_or(|active| selection.class_of(active) == Some(*class))
        };
        let classes = Vec::from_iter(
            (0..selection.classes())
                .filter(|class| is_receiver(class) && verdict.is_wanted_by(*class, ack_set)),
        );
        let tracks_entries = self.dispatcher.tracks_entries();
        if !classes.is_empty() {
            let offer = self.dispatcher.offer_among(entry, &selection.candidates(entry.position, &classes));
            if let Some(offer) = offer {
                return offer;
            }
        }
        if !cx.topic.log.is_stored()
            || (classes.is_empty()
                && (selection.drops_unwanted() || (self.durability.is_none() && !tracks_entries)))
        {
            self.counters.rejected += u64::from(entry.messages);
            self.ack_entry(entry.position, cx);
        } else if tracks_entries {
            if !self.dispatcher.withdraw(entry.position) && selection.is_full() {
                return Offer::Refused;
            }
            selection.park(entry.position, entry.tag, &classes);
        } else if self.dispatcher.active().is_none() {
            return Offer::Refused;
        }
        // An Exclusive or Failover subscription reads the entry again when its active consumer changes.
        Offer::Held
    }
}
