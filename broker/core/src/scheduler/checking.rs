//! Consumes the log of half messages, and has the producers of undecided ones asked for their outcome.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_broker_topic::Timer;
use magnetar_proto_base::ids::Position;

use super::{
    CheckBack, FAILURES, HeldMessage, Host, RETRY_DELAY, SUBSCRIPTION, Schedule, WORKING_BYTES_MAX,
    WORKING_MAX, acks_of,
};
use crate::client::ClientError;

/// The size that is assumed for a message that must be read again.
const UNREAD_BYTES: usize = WORKING_BYTES_MAX / 16;

/// The delay before a message is checked again, and the number of its check-backs so far.
struct Later {
    delay: Duration,
    checks: u32,
}

impl Schedule {
    pub(super) async fn keep_checking(&self, host: &impl Host) {
        loop {
            let Err(error) = self.check_when_due(host).await;
            tracing::debug!(topic = %self.log.name, %error, "could not consume a log of half messages; retrying");
            self.note_doubt(host);
            host.messaging().node.clock.sleep(RETRY_DELAY).await;
        }
    }

    async fn check_when_due(&self, host: &impl Host) -> Result<Infallible, ClientError> {
        let clock = &host.messaging().node.clock;
        let mut consumer = self.log.consume(host.messaging()).await?;
        // The subscription's limit on unacknowledged messages bounds the map.
        let mut later = BTreeMap::<(Duration, Position), u32>::new();
        let mut timer = Timer::new(Arc::clone(clock));
        let mut working = FuturesUnordered::new();
        let mut working_bytes = 0;
        let begin = |position, stored: Option<Bytes>, checks| async move {
            let bytes = stored.as_ref().map_or(UNREAD_BYTES, Bytes::len);
            let again = self.check(host, position, stored, checks).await.unwrap_or_else(|error| {
                FAILURES.failed(clock.now(), self.log.name.as_str(), &error);
                Some(Later { delay: RETRY_DELAY, checks })
            });
            (position, bytes, again)
        };
        loop {
            let has_room = working.len() < WORKING_MAX && working_bytes < WORKING_BYTES_MAX;
            timer.set(later.keys().next().map(|(at, _)| *at).filter(|_| has_room));
            tokio::select! {
                biased;
                Some((position, bytes, again)) = working.next() => {
                    working_bytes -= bytes;
                    if let Some(Later { delay, checks }) = again {
                        later.insert((clock.now() + delay, position), checks);
                    }
                }
                delivery = consumer.receive(), if has_room => {
                    let delivery = delivery?;
                    consumer.grant(1);
                    let checks = self.state.lock().checks(delivery.position);
                    if checks > 0 {
                        // The last check-back may have been sent just now.
                        later.insert((clock.now() + host.check_interval(), delivery.position), checks);
                    } else {
                        working_bytes += delivery.bytes.len();
                        working.push(begin(delivery.position, Some(delivery.bytes), 0));
                    }
                }
                () = timer.expired() => {
                    if let Some(((_, position), checks)) = later.pop_first() {
                        working_bytes += UNREAD_BYTES;
                        working.push(begin(position, None, checks));
                    }
                }
            }
        }
    }

    /// Returns `None` if the message is no longer held.
    async fn check<H: Host>(
        &self,
        host: &H,
        position: Position,
        stored: Option<Bytes>,
        checks: u32,
    ) -> Result<Option<Later>, H::Error> {
        let turn = self.turns.lock(&position).await;
        let message = match stored {
            None => self.read(position).await?,
            Some(_) if !self.log.are_held(vec![position]).await?[0] => None,
            Some(stored) => {
                let parsed = HeldMessage::parse(&self.log.name, position, stored);
                if parsed.is_none() {
                    tracing::warn!(topic = %self.log.name, %position, "keeping an entry that is no held message; only brokers may write to this topic");
                }
                parsed
            }
        };
        let Some(message) = message else {
            self.state.lock().forget_checks(position);
            return Ok(None);
        };
        drop(turn);
        match host.check_back(self, &message, checks).await? {
            CheckBack::Again { after, counts } => {
                if counts {
                    self.save_checks(position, checks + 1).await?;
                }
                Ok(Some(Later { delay: after, checks: checks + u32::from(counts) }))
            }
            CheckBack::GiveUp(undecided) => {
                let _turn = self.turns.lock(&position).await;
                if self.log.are_held(vec![position]).await?[0] {
                    self.release(host, std::slice::from_ref(&undecided)).await?;
                    self.finish(position, false).await?;
                    tracing::warn!(topic = %message.target, moved_to = %undecided.target, "no producer has decided a half message; giving it up");
                }
                Ok(None)
            }
        }
    }

    async fn save_checks(&self, position: Position, count: u32) -> Result<(), ClientError> {
        if self.state.lock().note_checks(position, count) {
            let state = Arc::clone(&self.state);
            self.log
                .topic
                .acknowledge_and_save(SUBSCRIPTION, acks_of(Vec::new()), move || state.lock().encode())
                .await?;
        }
        Ok(())
    }
}
