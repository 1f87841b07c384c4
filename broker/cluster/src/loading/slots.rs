//! Holds the registry's topics by name and by namespace, so that work on one bundle does not visit all of them.

use std::collections::{HashMap, HashSet};

use futures::future::{BoxFuture, Shared};
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_common::topic_name::{NamespaceName, TopicName};

pub(super) type Loading = Shared<BoxFuture<'static, Result<Handle, TopicError>>>;

#[derive(Clone)]
pub(super) enum Slot {
    Loading(Loading),
    /// A loaded topic. Its task may have ended since, for example after a failure.
    Loaded(Handle),
}

#[derive(Default)]
pub(super) struct TopicSlots {
    by_name: HashMap<TopicName, Slot>,
    /// The keys of `by_name`. No set is empty.
    by_namespace: HashMap<NamespaceName, HashSet<TopicName>>,
}

impl TopicSlots {
    pub(super) fn get(&self, topic: &TopicName) -> Option<&Slot> {
        self.by_name.get(topic)
    }

    pub(super) fn insert(&mut self, topic: &TopicName, slot: Slot) {
        if self.by_name.insert(topic.clone(), slot).is_none() {
            self.by_namespace.entry(topic.namespace().clone()).or_default().insert(topic.clone());
        }
    }

    pub(super) fn remove(&mut self, topic: &TopicName) {
        self.by_name.remove(topic);
        let Some(names) = self.by_namespace.get_mut(topic.namespace()) else { return };
        names.remove(topic);
        if names.is_empty() {
            self.by_namespace.remove(topic.namespace());
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&TopicName, &Slot)> {
        self.by_name.iter()
    }

    pub(super) fn namespaces(&self) -> impl Iterator<Item = &NamespaceName> {
        self.by_namespace.keys()
    }

    pub(super) fn of(&self, namespace: &NamespaceName) -> impl Iterator<Item = (&TopicName, &Slot)> {
        self.by_namespace.get(namespace).into_iter().flatten().map(|topic| (topic, &self.by_name[topic]))
    }

    pub(super) fn into_all(self) -> HashMap<TopicName, Slot> {
        self.by_name
    }
}
