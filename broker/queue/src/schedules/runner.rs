//! Consumes one schedule log, passes its due messages to the [`Lanes`], and runs their attempts.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_broker_core::client::{Consumer, ConsumerOptions};
use magnetar_broker_topic::accounts::Purpose;
use magnetar_broker_topic::{Handle, InitialPosition, SubscriptionType};
use magnetar_common::topic_name::TopicName;
use tokio::sync::{RwLock, mpsc};

use super::held::Held;
use super::lanes::{Attempt, BATCH_MAX, Lanes};
use super::releasing::{Log, Refused, unavailable};
use super::{SUBSCRIPTION, Waiting};
use crate::QueueLayer;
use crate::error::QueueError;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which the runner checks whether a postponed message that others wait for was cancelled or has vanished.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the log is closed.
pub(super) async fn run(
    layer: QueueLayer,
    name: TopicName,
    topic: Handle,
    mut orders: mpsc::UnboundedReceiver<Waiting>,
) {
    let log = Log {
        layer,
        name,
        topic,
        turn: RwLock::new(()),
        postponed: Default::default(),
        consumer: Default::default(),
    };
    let release = async {
        loop {
            let Err(error) = release_when_due(&log).await;
            log.consumer.send_replace(None);
            tracing::info!(topic = %log.name, %error, "could not release scheduled messages; retrying");
            log.layer.service.clock.sleep(RETRY_DELAY).await;
        }
    };
    let answer = async {
        let mut waiting = Vec::new();
        while orders.recv_many(&mut waiting, BATCH_MAX).await > 0 {
            log.answer(std::mem::take(&mut waiting)).await;
        }
    };
    log.layer.state.started.triggered().await;
    tokio::select! {
        biased;
        () = log.topic.closed() => {}
        () = answer => {}
        () = release => {}
    }
}

/// Finds the messages that an earlier runner has postponed.
async fn recall_postponed(log: &Log) -> Result<(), QueueError> {
    log.await_open_transactions().await?;
    let _turn = log.turn.read().await;
    let mut backlog = log.topic.backlog(SUBSCRIPTION).await.map_err(unavailable)?;
    loop {
        let entries = backlog.next().await.map_err(unavailable)?;
        if entries.is_empty() {
            if backlog.was_left() {
                tracing::warn!(topic = %log.name, "the schedule log is too long to be searched; postponed messages may lose their order");
            }
            return Ok(());
        }
        let now_ms = log.layer.service.clock.unix_ms();
        for entry in &entries {
            if let Some(held) = Held::parse(entry.position, &entry.headers_and_payload)
                && held.is_postponed()
            {
                log.postponed.lock().add(&held, held.deliver_at_ms.max(now_ms));
            }
        }
    }
}

/// A failure aborts all attempts, and the next consumer gets their entries again.
async fn release_when_due(log: &Log) -> Result<Infallible, QueueError> {
    let service = Arc::clone(&log.layer.service);
    recall_postponed(log).await?;
    let options = ConsumerOptions {
        subscription: SUBSCRIPTION.into(),
        consumer_name: Some("scheduler".into()),
        kind: SubscriptionType::Shared,
        initial_position: InitialPosition::Earliest,
        is_durable: true,
        start: None,
    };
    let mut consumer = Consumer::attach(&service.messaging, &log.name, log.topic.clone(), options)
        .await
        .map_err(unavailable)?;
    let key = consumer.local_key().expect("an attached consumer is local");
    log.consumer.send_replace(Some(key));
    consumer.grant(BATCH_MAX as u32);
    let mut charge = log.layer.account_of(log.name.namespace()).charge(Purpose::Queues, 0);
    let mut lanes = Lanes::default();
    let mut attempts = FuturesUnordered::new();
    let carry_out = |attempt: Attempt| async move {
        let outcome = log.release(key, &attempt.target, &attempt.messages, attempt.postponed_to).await;
        (attempt, outcome)
    };
    let mut check_at = service.clock.now();
    loop {
        let needs_check = lanes.loaded_bytes() > 0 || log.postponed.lock().bytes() > 0;
        let until_check = check_at.saturating_sub(service.clock.now());
        tokio::select! {
            biased;
            Some((attempt, outcome)) = attempts.next() => {
                let outcome: Result<Result<(), Refused>, QueueError> = outcome;
                if let Err(Refused(error)) = outcome? {
                    tracing::info!(topic = %log.name, %error, "a target did not take its scheduled messages; retrying");
                    attempts.extend(lanes.after_refusal(attempt, service.clock.unix_ms()).map(carry_out));
                } else {
                    lanes.finish(&attempt);
                }
            }
            delivery = consumer.receive(), if lanes.has_room() => {
                let delivery = delivery.map_err(unavailable)?;
                consumer.grant(1);
                let Some(held) = Held::parse(delivery.position, &delivery.bytes) else {
                    tracing::warn!(topic = %log.name, position = %delivery.position, "keeping an entry that is no scheduled message");
                    continue;
                };
                lanes.add(held);
            }
            () = service.clock.sleep(until_check), if needs_check => {}
        }
        let now = service.clock.now();
        let now_ms = service.clock.unix_ms();
        let mut postponed = log.postponed.lock();
        if now >= check_at {
            check_at = now + CHECK_INTERVAL;
            let count = postponed.forget_overdue(now_ms);
            if count > 0 {
                tracing::warn!(topic = %log.name, count, "postponed messages are long overdue; later ones may now overtake them");
            }
        }
        // Charge three copies: stored, outgoing and rescheduled.
        charge.set(3 * lanes.loaded_bytes() + postponed.bytes());
        attempts.extend(lanes.start_attempts(&postponed, now_ms).into_iter().map(carry_out));
    }
}
