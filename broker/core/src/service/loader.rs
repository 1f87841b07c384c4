//! Opens topics over ledgers, for the registry.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_log::managed_ledger::Conditions;
use magnetar_broker_log::trouble::Trouble;
use magnetar_broker_topic::{Handle, TopicEnv, TopicError};
use magnetar_common::topic_name::TopicName;

use crate::namespace::{LoadTopic, Purpose, tell_policies};

/// Their clients try again.
static UNLOADED: Trouble = Trouble::new("load topics");

/// Opens topics over ledgers.
pub struct Loader(pub TopicEnv);

impl LoadTopic for Loader {
    fn load(&self, topic: TopicName, purpose: Purpose) -> BoxFuture<'static, Result<Handle, TopicError>> {
        self.load_if(topic, purpose, Conditions::NONE)
    }

    fn load_if(
        &self,
        topic: TopicName,
        purpose: Purpose,
        conditions: Conditions,
    ) -> BoxFuture<'static, Result<Handle, TopicError>> {
        let (env, clock) = (self.0.clone(), Arc::clone(&self.0.environment.clock));
        async move {
            let opened = magnetar_broker_topic::open_if(env, topic.clone(), purpose, conditions).await;
            match &opened {
                Ok(_) => UNLOADED.worked(),
                Err(TopicError::NotFound) => {}
                Err(error) => UNLOADED.failed(clock.now(), topic.as_str(), error),
            }
            opened
        }
        .boxed()
    }

    /// Reads the policies again: a change since the first read was not told to the topic, which was not in the registry yet.
    fn loaded(&self, topic: TopicName, handle: Handle) -> BoxFuture<'static, ()> {
        let (policies, clock) = (Arc::clone(&self.0.policies), self.0.environment.clock.clone());
        async move {
            match policies.of(&topic).await {
                Ok(policies) => handle.set_policies(policies),
                // In a task: those who wait for the topic need not wait for this.
                Err(error) => {
                    tracing::warn!(%topic, %error, "read the policies again");
                    tokio::spawn(async move { tell_policies(&handle, &topic, &*policies, &clock).await });
                }
            }
        }
        .boxed()
    }
}
