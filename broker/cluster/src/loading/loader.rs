//! Loads topics from their managed ledgers on behalf of the topic registry.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_log::managed_ledger::Conditions;
use magnetar_broker_topic::accounts::Accounts;
use magnetar_broker_topic::{Handle, TopicEnv, TopicError};
use magnetar_common::metadata::Op;
use magnetar_common::topic_name::TopicName;

use crate::loading::{LoadTopic, Purpose, refresh_policies};

/// The rate-limited log for failed topic loads. The topics' clients retry by themselves.
static LOAD_FAILURES: FailureLog = FailureLog::new("load topics");

/// The topic loader that stores topics in BookKeeper ledgers.
pub struct Loader(pub TopicEnv);

impl LoadTopic for Loader {
    fn accounts(&self) -> Option<&Accounts> {
        Some(&self.0.accounts)
    }

    fn environment(&self) -> Option<&TopicEnv> {
        Some(&self.0)
    }

    fn load(&self, topic: TopicName, purpose: Purpose) -> BoxFuture<'static, Result<Handle, TopicError>> {
        self.load_if(topic, purpose, Conditions::NONE)
    }

    fn load_if(
        &self,
        topic: TopicName,
        purpose: Purpose,
        conditions: Conditions,
    ) -> BoxFuture<'static, Result<Handle, TopicError>> {
        let env = self.0.clone();
        let clock = Arc::clone(&self.0.environment.clock);
        async move {
            let opened = magnetar_broker_topic::open_if(env, topic.clone(), purpose, conditions).await;
            match &opened {
                Ok(_) => LOAD_FAILURES.succeeded(),
                Err(TopicError::NotFound) => {}
                Err(error) => LOAD_FAILURES.failed(clock.now(), topic.as_str(), error),
            }
            opened
        }
        .boxed()
    }

    fn delete_unloaded(
        &self,
        topic: TopicName,
        conditions: Conditions,
        mark: Option<Op>,
    ) -> Option<BoxFuture<'static, Result<(), TopicError>>> {
        Some(magnetar_broker_topic::delete_unloaded(self.0.clone(), topic, conditions, mark).boxed())
    }

    /// Rereads the topic's policies, because it missed any change that happened before it was added to the
    /// registry.
    fn loaded(&self, topic: TopicName, handle: Handle) -> BoxFuture<'static, ()> {
        let policies = Arc::clone(&self.0.policies);
        let clock = self.0.environment.clock.clone();
        async move {
            match policies.of(&topic).await {
                Ok(policies) => handle.set_policies(policies),
                // The retry runs in its own task, so that callers waiting for the topic are not delayed.
                Err(error) => {
                    tracing::warn!(%topic, %error, "could not reread the policies of a newly loaded topic; retrying in the background");
                    tokio::spawn(async move { refresh_policies(&handle, &topic, &*policies, &clock).await });
                }
            }
        }
        .boxed()
    }
}
