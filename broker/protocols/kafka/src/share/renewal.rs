//! Keeps the subscriptions of a share group from expiring while it has members.
//!
//! A busy member sends only heartbeats. A partition that has moved since the member's last fetch does not know of it, so the
//! coordinator reports the use.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_topic::accounts::{Account, Purpose};
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;

use super::offsets::{Action, at_owners};
use crate::context::DESCRIPTION_AGE_MAX;
use crate::error::KafkaError;
use crate::state::Kafka;

/// Minimum interval between the renewals of a group on a topic. The shortest expiry time is one minute.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);

/// The memory of a recent renewal and of its sleeping task, besides the names.
const RENEWAL_BYTES: usize = 768;

/// The topics and groups whose renewal is running or recent. Each is charged to the account of a member.
#[derive(Default)]
pub(crate) struct Renewals(Arc<Mutex<HashSet<(TopicName, String)>>>);

/// Starts a renewal in the background if one is due, so that an unavailable partition delays no heartbeat.
pub(super) fn renew_if_due(kafka: &Kafka, account: &Account, topic: TopicName, group: &str) {
    let recent = Arc::clone(&kafka.state.share_renewals.0);
    let key = (topic, group.to_owned());
    if !recent.lock().insert(key.clone()) {
        return;
    }
    let bytes = RENEWAL_BYTES + 2 * (key.0.as_str().len() + group.len());
    // The allowance keeps the subscriptions of a tenant whose groups have filled its share.
    let allowance = kafka.service.accounts.share(Purpose::Groups) / 4;
    let Ok(charge) = account.try_charge_beyond(Purpose::Groups, bytes, allowance) else {
        tracing::debug!(%group, "no memory to renew a share group; retrying at its next heartbeat");
        recent.lock().remove(&key);
        return;
    };
    let clock = Arc::clone(&kafka.service.clock);
    let kafka = kafka.clone();
    tokio::spawn(async move {
        let _charge = charge;
        let (topic, group) = &key;
        if let Err(error) = Box::pin(renew(kafka, topic, group)).await {
            tracing::debug!(%topic, %group, ?error, "could not renew a share group; retrying later");
        }
        clock.sleep(RENEWAL_INTERVAL).await;
        recent.lock().remove(&key);
    });
}

async fn renew(kafka: Kafka, topic: &TopicName, group: &str) -> Result<(), KafkaError> {
    if kafka.service.policies.of(topic).await?.subscription_expiry.is_none() {
        return Ok(());
    }
    let Some(topic) = kafka.describe(topic, DESCRIPTION_AGE_MAX).await? else { return Ok(()) };
    // Reading a subscription's progress counts as a use.
    let actions = (0..topic.partitions()).map(|number| (number, Action::Describe)).collect();
    for (_, outcome) in at_owners(&kafka, &topic, group, actions).await {
        outcome?;
    }
    Ok(())
}
