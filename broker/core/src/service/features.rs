//! Lets the crates above this one keep state in a broker, and be called from below.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_topic::replication::LinkStatus;
use magnetar_common::topic_name::TopicName;

use crate::service::BrokerService;

/// The parts of a broker that are built on this crate. Whoever assembles the broker sets them.
#[derive(Default)]
pub struct Features {
    /// The links to other clusters. Without them, a replicated topic keeps its backlog.
    pub replication: Option<&'static dyn Replication>,
    /// The controller of scalable topics. Without it, a namespace that has such topics cannot be deleted.
    pub controller: Option<&'static dyn Controller>,
    states: States,
}

pub trait Replication: Sync {
    /// Makes a topic's links look for work. If the topic's clusters or cursors `have_changed`, they read those again.
    fn wake(&self, service: &Arc<BrokerService>, topic: &TopicName, have_changed: bool);

    fn status(&self, service: &BrokerService, topic: &TopicName, cluster: &str) -> Option<LinkStatus>;
}

pub trait Controller: Sync {
    /// Deletes a scalable topic by force, or a segment that no record lists.
    fn delete<'a>(
        &self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<(), CallError>>;
}

/// A list with one value of each type. It only grows, so reading it takes no lock.
#[derive(Default)]
struct States(OnceLock<Box<(Box<dyn Any + Send + Sync>, States)>>);

impl Features {
    /// Returns the broker's only value of this type, which is created at its first use.
    pub fn state<T: Any + Default + Send + Sync>(&self) -> &T {
        let mut states = &self.states;
        loop {
            let (state, rest) =
                &**states.0.get_or_init(|| Box::new((Box::new(T::default()), States::default())));
            match state.downcast_ref() {
                Some(state) => return state,
                None => states = rest,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, AtomicU16, Ordering};

    use super::*;

    #[test]
    fn each_type_has_one_state_of_its_own() {
        let features = Features::default();
        features.state::<AtomicU8>().store(1, Ordering::Relaxed);
        features.state::<AtomicU16>().store(2, Ordering::Relaxed);
        assert_eq!(features.state::<AtomicU8>().load(Ordering::Relaxed), 1);
        assert_eq!(features.state::<AtomicU16>().load(Ordering::Relaxed), 2);
    }
}
