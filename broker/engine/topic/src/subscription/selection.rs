//! Keeps track of the entries that consumers with selectors have skipped. This module does no IO.
//!
//! Consumers with the same selectors form a class. An entry that no class can take now is parked, so it neither holds
//! up other entries nor is redelivered in a loop. It is read again only when a class that wants it has permits, or
//! when a new class joins.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use magnetar_proto_base::ids::Position;

use super::filter::Selectors;
use crate::delivery::after;
use crate::dispatch::ConsumerId;

/// Maximum number of parked entries, where an entry counts once more for each class that waits for it.
const PARKED_MAX: usize = 500_000;
/// Maximum number of different selectors among the consumers of a subscription. Each is evaluated for every message.
pub(super) const CLASSES_MAX: usize = 256;
/// Maximum number of parked entries that are read again at a time for one class.
const BATCH_MAX: usize = 100;

struct Class {
    selectors: Arc<Selectors>,
    consumers: Vec<ConsumerId>,
    /// The parked entries that the class wants, and could not take.
    waiting: BTreeSet<Position>,
    /// The start of the entries that were parked before the class joined, and that it has not seen yet.
    unseen_from: Option<Position>,
}

#[derive(Default)]
pub(super) struct Selection {
    classes: Vec<Class>,
    /// The parked entries with their routing tags.
    parked: BTreeMap<Position, Option<u32>>,
}

impl Selection {
    /// Returns the wishes in the order in which the other methods number the classes.
    pub(super) fn wishes(&self) -> Vec<Arc<Selectors>> {
        self.classes.iter().map(|class| Arc::clone(&class.selectors)).collect()
    }

    pub(super) fn classes(&self) -> usize {
        self.classes.len()
    }

    pub(super) fn has_class(&self, selectors: &Selectors) -> bool {
        self.classes.iter().any(|class| *class.selectors == *selectors)
    }

    pub(super) fn consumers_of(&self, class: usize) -> &[ConsumerId] {
        &self.classes[class].consumers
    }

    pub(super) fn class_of(&self, consumer: ConsumerId) -> Option<usize> {
        self.classes.iter().position(|class| class.consumers.contains(&consumer))
    }

    pub(super) fn join(&mut self, consumer: ConsumerId, selectors: Selectors) {
        match self.classes.iter_mut().find(|class| *class.selectors == selectors) {
            Some(class) => class.consumers.push(consumer),
            None => {
                let unseen_from = self.parked.keys().next().copied();
                self.classes.push(Class {
                    selectors: Arc::new(selectors),
                    consumers: vec![consumer],
                    waiting: BTreeSet::new(),
                    unseen_from,
                });
            }
        }
    }

    pub(super) fn leave(&mut self, consumer: ConsumerId) {
        self.classes.retain_mut(|class| {
            class.consumers.retain(|member| *member != consumer);
            !class.consumers.is_empty()
        });
    }

    /// Returns whether dispatch would be the same without this state.
    pub(super) fn is_needless(&self) -> bool {
        self.parked.is_empty() && self.classes.iter().all(|class| class.selectors.is_all())
    }

    /// Returns whether an entry that no class wants may be acknowledged.
    pub(super) fn drops_unwanted(&self) -> bool {
        self.classes.iter().all(|class| class.selectors.drops_others)
    }

    pub(super) fn parked(&self) -> usize {
        self.parked.len()
    }

    /// Returns whether a connected consumer wants, or may want, a parked entry.
    pub(super) fn has_waiting(&self) -> bool {
        self.classes.iter().any(|class| !class.waiting.is_empty() || class.unseen_from.is_some())
    }

    pub(super) fn is_full(&self) -> bool {
        self.parked.len() + self.classes.iter().map(|class| class.waiting.len()).sum::<usize>() >= PARKED_MAX
    }

    /// Returns the consumers of the given classes that may take an entry without overtaking a parked one.
    pub(super) fn candidates(&self, position: Position, classes: &[usize]) -> Vec<ConsumerId> {
        let is_in_turn = |class: &&Class| {
            class.waiting.first().into_iter().chain(&class.unseen_from).all(|next| position < *next)
        };
        classes
            .iter()
            .map(|index| &self.classes[*index])
            .filter(is_in_turn)
            .flat_map(|class| class.consumers.iter().copied())
            .collect()
    }

    pub(super) fn park(&mut self, position: Position, tag: Option<u32>, classes: &[usize]) {
        self.parked.insert(position, tag);
        for index in classes {
            self.classes[*index].waiting.insert(position);
        }
    }

    pub(super) fn forget(&mut self, position: Position) -> Option<Option<u32>> {
        let tag = self.parked.remove(&position)?;
        for class in &mut self.classes {
            class.waiting.remove(&position);
        }
        Some(tag)
    }

    /// Forgets the entries before `first`, which are all acknowledged.
    pub(super) fn forget_before(&mut self, first: Position) {
        while let Some(position) = self.parked.keys().next().copied().filter(|position| *position < first) {
            self.forget(position);
        }
    }

    pub(super) fn forget_all(&mut self) {
        self.parked.clear();
        for class in &mut self.classes {
            (class.waiting, class.unseen_from) = (BTreeSet::new(), None);
        }
    }

    /// Takes the parked entries that should be offered again. `room` returns how many messages a consumer can take.
    pub(super) fn take_due(&mut self, room: impl Fn(ConsumerId) -> usize) -> Vec<(Position, Option<u32>)> {
        let mut due = Vec::new();
        for class in &mut self.classes {
            let room = class
                .consumers
                .iter()
                .map(|consumer| room(*consumer).min(BATCH_MAX))
                .sum::<usize>()
                .min(BATCH_MAX);
            let unseen_from = class.unseen_from;
            let known = class
                .waiting
                .iter()
                .take_while(|position| unseen_from.is_none_or(|first| **position < first));
            let before = due.len();
            due.extend(known.take(room));
            if let Some(first) = unseen_from.filter(|_| room > 0 && due.len() == before) {
                due.extend(self.parked.range(first..).take(BATCH_MAX).map(|(position, _)| *position));
                class.unseen_from =
                    due.last().filter(|_| due.len() - before == BATCH_MAX).copied().map(after);
            }
        }
        due.into_iter().filter_map(|position| Some((position, self.forget(position)?))).collect()
    }
}
