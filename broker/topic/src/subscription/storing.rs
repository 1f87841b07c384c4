//! Cursors of subscriptions: taken over from earlier owners, written, closed and deleted.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use magnetar_broker_log::cursor::{Cursor, CursorStore, StoredCursor, TakenOver};
use magnetar_broker_log::managed_ledger::{MlConfig, MlEnv};

use super::Subscriptions;
use super::durability::Durability;
use super::state::Subscription;
use crate::base::Base;
use crate::error::TopicError;
use crate::request::{Name, SubscriptionType};

/// Cursors taken over at once when a topic is opened: each may have a ledger to be recovered.
const RECOVERED_AT_A_TIME: usize = 16;

impl Subscriptions {
    /// Makes a subscription of a cursor that an earlier owner left.
    pub(crate) fn restore(
        &mut self,
        name: &Name,
        (store, cursor, properties): (CursorStore, Cursor, BTreeMap<String, String>),
        base: &mut Base,
    ) -> Result<(), TopicError> {
        let durability = Durability::new(store, cursor.mark_delete());
        self.insert(name, cursor, Some(durability), properties, SubscriptionType::Exclusive, base)?;
        let restored = self.by_name.get_mut(name).expect("just inserted");
        (restored.set_at_ms, restored.began_at) = (0, None);
        Ok(())
    }

    /// Begins the cursor writes that are due.
    pub(crate) fn persist_due(&mut self, base: &Base) {
        let now = base.now();
        for subscription in self.by_name.active_mut() {
            if let Some(durability) = &mut subscription.durability {
                durability.write_if_due(&subscription.cursor, &subscription.name, &base.events, now);
                durability.refuse_overdue(now);
            }
        }
    }

    /// Every acknowledgement is written.
    pub(crate) fn is_settled(&self) -> bool {
        self.by_name.values().filter_map(|s| s.durability.as_ref()).all(Durability::is_settled)
    }

    pub(crate) fn durability_mut(&mut self, name: &str) -> Option<&mut Durability> {
        self.by_name.get_mut(name)?.durability.as_mut()
    }

    /// As long as its cursor may be there still, a subscription holds its messages.
    pub(super) async fn delete_cursor(&mut self, name: &str, base: &mut Base) -> Result<(), TopicError> {
        let now = base.now();
        let Some(durability) = self.durability_mut(name) else { return Ok(()) };
        if let Err(error) = durability.on_stored(now).await {
            base.fail(&error.to_string());
        }
        durability.delete().await
    }

    /// Deletes all cursors with what they keep.
    pub(crate) async fn delete_all(self) -> Result<(), TopicError> {
        for subscription in self.by_name.into_values() {
            if let Some(mut durability) = subscription.durability {
                durability.delete().await?;
            }
        }
        Ok(())
    }

    /// What writes each durable cursor for the last time.
    pub(crate) fn close(self) -> Vec<BoxFuture<'static, (Name, Result<(), TopicError>)>> {
        let closing = |subscription: Box<Subscription>| {
            let Subscription { name, durability, cursor, .. } = *subscription;
            let durability = durability?;
            Some(async move { (name, durability.close(&cursor).await) }.boxed())
        };
        self.by_name.into_values().filter_map(closing).collect()
    }
}

/// Takes over the cursors that a listing has shown, in its order.
pub(crate) fn take_over_cursors(
    env: &MlEnv,
    config: &MlConfig,
    managed_ledger: &str,
    cursors: Vec<StoredCursor>,
) -> BoxFuture<'static, Result<Vec<TakenOver>, TopicError>> {
    let take_over = |found: StoredCursor| {
        let (env, config, managed_ledger) = (env.clone(), config.clone(), managed_ledger.to_owned());
        async move {
            let name = found.name.clone();
            let taken = CursorStore::take_over(&env, &config, &managed_ledger, &name, Some(found)).await;
            taken.map_err(|error| TopicError::NotReady(format!("recover cursor {name}: {error}")))
        }
        .boxed()
    };
    let taking: Vec<_> = cursors.into_iter().map(take_over).collect();
    stream::iter(taking).buffered(RECOVERED_AT_A_TIME).try_collect().boxed()
}

/// Takes over a cursor that is there although it was not when the topic was opened. It was made by this owner, which never
/// got the answer, or by an earlier one after this had listed the cursors: it would not be taken up otherwise before the topic
/// is loaded anew.
///
/// Or by the next owner, of whom this one has not heard. Asked before, this one keeps its hands off; asked afterwards, it
/// ends before it has changed anything: what it wrote is what it found.
pub(crate) async fn take_up_cursor(
    base: &mut Base,
    name: &str,
) -> Result<(CursorStore, Cursor, BTreeMap<String, String>), TopicError> {
    base.check_owner().await?;
    let (env, config, ml) = (&base.env.managed_ledgers, &base.env.config, base.log.stored()?);
    let found = CursorStore::recover(env, config, ml.name(), name, None, ml.ledgers()).await;
    let found = found.map_err(|error| TopicError::Metadata(error.to_string()))?;
    base.check_owner().await?;
    Ok(found)
}
