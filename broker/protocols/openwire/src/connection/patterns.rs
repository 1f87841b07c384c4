//! Finds the topics that a consumer's pattern matches, including those that are created later.

use std::sync::Arc;

use magnetar_broker_metadata::namespace::{TopicFeed, topic_list};
use magnetar_broker_queue::{Queue, Role, Subscriber};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_openwire::ids::{Destination, DestinationKind};

use super::consumers::{Wanted, may_subscribe};
use super::{Connection, Handled};
use crate::exception::Exception;
use crate::names;

impl Connection<'_> {
    /// Returns the namespace's topics and partitions, and keeps that list up to date.
    pub(super) async fn follow_topics(&mut self) -> Handled<Arc<Vec<TopicName>>> {
        if self.topic_feed.is_none() {
            let service = Arc::clone(&self.broker.service);
            let namespace = self.client.namespace.clone();
            let mut feed =
                self.while_serving(service.feeds.follow(&namespace)).await?.map_err(Exception::from)?;
            self.listed_topics = feed.topics();
            self.topic_feed = Some(feed);
        }
        Ok(Arc::clone(&self.listed_topics))
    }

    /// Returns the topics that existed when a consumer first looked at their list. It has none while no list is followed.
    pub(super) fn earlier_topics(&mut self, number: u64) -> Arc<Vec<TopicName>> {
        let consumer = self.consumers.get_mut(&number).expect("only a command removes a consumer");
        if self.topic_feed.is_some() {
            consumer.earlier_topics.get_or_insert_with(|| Arc::clone(&self.listed_topics));
        }
        consumer.earlier_topics.clone().unwrap_or_else(|| Arc::clone(&self.listed_topics))
    }

    pub(super) async fn matching_topics(&mut self, number: u64, pattern: &str) -> Handled<Vec<Wanted>> {
        let listed = self.follow_topics().await?;
        let earlier = self.earlier_topics(number);
        let consumer = &self.consumers[&number];
        let mut wanted = Vec::new();
        for topic in listed.iter().filter(|topic| !topic_list::is_system(topic)) {
            let whole = topic.whole();
            let name = self.broker.layer.jms_topic_on(&whole).map_err(Exception::from)?;
            let Some(name) = name.filter(|name| names::matches(pattern, name)) else { continue };
            let mut subscriber = Subscriber { ends_with_topic: true, ..consumer.subscriber() };
            // A new topic's first messages are stored before the consumer learns of it.
            subscriber.is_retroactive |= earlier.binary_search(topic).is_err();
            wanted.push(Wanted {
                permission: may_subscribe(&whole, &subscriber.name),
                queue: Queue::of_topic(topic.clone(), Role::Subscriber(subscriber)),
                destination: Destination { kind: DestinationKind::Topic, name },
            });
        }
        Ok(wanted)
    }

    /// Has the consumers with a pattern look at the list of topics again. A list that has ended is followed again at the next review.
    pub(super) fn on_topics_changed(&mut self, is_followed: bool) {
        let with_pattern = self.consumers.iter().filter(|(_, consumer)| consumer.earlier_topics.is_some());
        let numbers = Vec::from_iter(with_pattern.map(|(number, _)| *number));
        let is_listed = self.advisories.listing.has_listeners();
        self.advisories.listing.is_due |= is_listed && is_followed;
        self.topic_feed.take_if(|_| (numbers.is_empty() && !is_listed) || !is_followed);
        self.listed_topics = self.topic_feed.as_mut().map(TopicFeed::topics).unwrap_or_default();
        if is_followed {
            self.incomplete_consumers.extend(numbers);
        }
    }
}
