//! Consumes the log of delayed messages, and releases each target's messages in the order in which they became due.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;

use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use tokio::sync::Semaphore;

use super::{HeldMessage, Host, RETRY_DELAY, Schedule, WORKING_BYTES_MAX, WORKING_MAX};
use crate::client::ClientError;

/// Maximum number of targets whose messages are read again at a time, and the size from which no more are read for one.
const REREADING_MAX: usize = 8;
const REREAD_BYTES_MAX: usize = 1 << 20;

/// The due messages of one target that wait for the release of its earlier ones.
#[derive(Default)]
struct Lane {
    /// The messages that wait since a failure. They are read again, so a failing target holds no payloads. The subscription's
    /// limit on unacknowledged messages bounds their number.
    postponed: VecDeque<Position>,
    /// The messages that wait while nothing has failed.
    loaded: Vec<HeldMessage>,
    has_failed: bool,
}

/// The messages of one attempt.
enum Batch {
    Loaded(Vec<HeldMessage>),
    Postponed { positions: Vec<Position>, waits: bool },
}

/// The outcome of one attempt.
struct Attempt {
    target: TopicName,
    /// The number and the size of the messages that the attempt was given in memory.
    freed: (usize, usize),
    /// The messages that are still held, in their order.
    left: Vec<Position>,
    failure: Option<Failure>,
}

#[derive(PartialEq, Eq)]
enum Failure {
    OfTarget,
    /// The message is larger than the target now allows, so the later ones need not wait for it.
    OfFirstMessage,
}

fn bytes_of(messages: &[HeldMessage]) -> usize {
    messages.iter().map(|message| message.stored.len()).sum()
}

impl Lane {
    /// Takes back what an attempt has left, and returns the next attempt's messages, if there are any.
    fn after(&mut self, attempt: &Attempt) -> Option<Batch> {
        self.has_failed |= attempt.failure.is_some() || !attempt.left.is_empty();
        if !self.has_failed {
            return (!self.loaded.is_empty()).then(|| Batch::Loaded(std::mem::take(&mut self.loaded)));
        }
        self.postponed.extend(self.loaded.drain(..).map(|message| message.position));
        for position in attempt.left.iter().rev() {
            self.postponed.push_front(*position);
        }
        if attempt.failure == Some(Failure::OfFirstMessage) && !attempt.left.is_empty() {
            self.postponed.rotate_left(1);
        }
        let positions = Vec::from_iter(self.postponed.drain(..self.postponed.len().min(WORKING_MAX)));
        (!positions.is_empty()).then_some(Batch::Postponed { positions, waits: attempt.failure.is_some() })
    }
}

/// The lanes of all target topics. Each has one attempt in progress.
#[derive(Default)]
struct Lanes {
    by_target: BTreeMap<TopicName, Lane>,
    loaded_count: usize,
    loaded_bytes: usize,
}

impl Lanes {
    /// Adds a message that is due. Returns the first attempt of a new lane.
    fn add(&mut self, message: HeldMessage) -> Option<(TopicName, Batch)> {
        let lane = self.by_target.get_mut(&message.target);
        if lane.as_ref().is_none_or(|lane| !lane.has_failed) {
            self.loaded_count += 1;
            self.loaded_bytes += message.stored.len();
        }
        match lane {
            Some(lane) if lane.has_failed => lane.postponed.push_back(message.position),
            Some(lane) => lane.loaded.push(message),
            None => {
                let target = message.target.clone();
                self.by_target.insert(target.clone(), Lane::default());
                return Some((target, Batch::Loaded(vec![message])));
            }
        }
        None
    }

    /// Records the end of an attempt. Returns the lane's next attempt, if it has one.
    fn after(&mut self, attempt: Attempt) -> Option<(TopicName, Batch)> {
        let lane = self.by_target.get_mut(&attempt.target).expect("a lane stays until its attempt has ended");
        let waiting_count = lane.loaded.len();
        let waiting_bytes = bytes_of(&lane.loaded);
        let next = lane.after(&attempt);
        self.loaded_count -= attempt.freed.0;
        self.loaded_bytes -= attempt.freed.1;
        if lane.has_failed {
            self.loaded_count -= waiting_count;
            self.loaded_bytes -= waiting_bytes;
        }
        if next.is_none() {
            self.by_target.remove(&attempt.target);
        }
        Some((attempt.target, next?))
    }
}

impl Schedule {
    pub(super) async fn release_when_due(&self, host: &impl Host) -> Result<Infallible, ClientError> {
        let mut consumer = self.consume(host.messaging()).await?;
        let rereading = Semaphore::new(REREADING_MAX);
        let mut lanes = Lanes::default();
        let mut attempts = FuturesUnordered::new();
        let mut skips = FuturesUnordered::new();
        loop {
            let has_room =
                lanes.loaded_count + skips.len() < WORKING_MAX && lanes.loaded_bytes < WORKING_BYTES_MAX;
            let next = tokio::select! {
                biased;
                Some(attempt) = attempts.next() => lanes.after(attempt),
                Some(skipped) = skips.next() => {
                    skipped?;
                    None
                }
                delivery = consumer.receive(), if has_room => {
                    let delivery = delivery?;
                    let position = delivery.position;
                    consumer.grant(1);
                    let Some(message) = HeldMessage::parse(&self.name, position, delivery.bytes) else {
                        skips.push(self.skip(position));
                        continue;
                    };
                    lanes.add(message)
                }
            };
            if let Some((target, batch)) = next {
                attempts.push(self.attempt(host, target, batch, &rereading));
            }
        }
    }

    async fn attempt<H: Host>(
        &self,
        host: &H,
        target: TopicName,
        batch: Batch,
        rereading: &Semaphore,
    ) -> Attempt {
        let mut attempt = Attempt { target, freed: (0, 0), left: Vec::new(), failure: None };
        let mut first_bytes = 0;
        let released = match batch {
            Batch::Loaded(messages) => {
                attempt.freed = (messages.len(), bytes_of(&messages));
                attempt.left = messages.iter().map(|message| message.position).collect();
                self.release_held(host, messages, &mut attempt.left).await
            }
            Batch::Postponed { positions, waits } => {
                if waits {
                    host.messaging().node.clock.sleep(RETRY_DELAY).await;
                }
                let _turn = rereading.acquire().await;
                attempt.left = positions;
                // After a failure, one message is enough to find out whether the target works again.
                match self.read_again(&mut attempt.left, if waits { 1 } else { REREAD_BYTES_MAX }).await {
                    Ok(messages) => {
                        if let ([only], true) = (&messages[..], waits) {
                            first_bytes = only.stored.len();
                        }
                        self.release_held(host, messages, &mut attempt.left).await
                    }
                    Err(error) => Err(error.into()),
                }
            }
        };
        if let Err(error) = released {
            self.note_failure(host, &error);
            let policies = host.messaging().node.policies.of(&attempt.target).await;
            let bytes_max = policies.ok().and_then(|policies| policies.message_bytes_max);
            let is_of_message = bytes_max.is_some_and(|bytes_max| first_bytes > bytes_max);
            attempt.failure = Some(if is_of_message { Failure::OfFirstMessage } else { Failure::OfTarget });
        }
        attempt
    }

    /// Reads the first messages until they have `bytes_max`, and removes those from `positions` that are no longer held.
    async fn read_again(
        &self,
        positions: &mut Vec<Position>,
        bytes_max: usize,
    ) -> Result<Vec<HeldMessage>, ClientError> {
        let mut messages = Vec::new();
        while let Some(&position) = positions.get(messages.len()).filter(|_| bytes_of(&messages) < bytes_max)
        {
            match self.read(position).await? {
                Some(message) => messages.push(message),
                None => _ = positions.remove(messages.len()),
            }
        }
        Ok(messages)
    }

    /// Releases the messages that nobody has recalled, and removes each from `left` that needs no retry.
    async fn release_held<H: Host>(
        &self,
        host: &H,
        mut messages: Vec<HeldMessage>,
        left: &mut Vec<Position>,
    ) -> Result<(), H::Error> {
        let mut turns = Vec::new();
        for message in &messages {
            turns.push(self.turns.lock(&message.position).await);
        }
        let mut are_held =
            self.are_held(messages.iter().map(|message| message.position).collect()).await?.into_iter();
        for recalled in messages.extract_if(.., |_| are_held.next() == Some(false)) {
            left.retain(|position| *position != recalled.position);
        }
        if !host.messaging().node.ownership.is_owned(&self.name) {
            // A new owner may have accepted a recall. It has then fenced the cursor, so this write fails.
            self.acknowledge(Vec::new()).await?;
        }
        let mut done = 0;
        let mut outcome = Ok(());
        while done < messages.len() && outcome.is_ok() {
            outcome = self.release(host, &messages[done..]).await.map(|count| done += count);
        }
        if done > 0 {
            crash_points::reached(CrashPoint::HeldMessageReleased).await;
            self.acknowledge(left[..done].to_vec()).await?;
            left.drain(..done);
        }
        outcome
    }
}
