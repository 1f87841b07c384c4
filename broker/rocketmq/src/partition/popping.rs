//! Serves pops: any consumer of a group takes messages, which are then invisible to the group until they are
//! acknowledged or their time runs out.
//!
//! Acknowledgements are durable. The invisible times and the counts of attempts are in memory, so after a move of the
//! partition every unacknowledged message is visible, and its count continues only if its consumer hides it again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use magnetar_broker_topic::Acks;

use super::Partition;
use super::group::Group;
use super::reading::{Found, Part, Purpose};
use crate::Rocket;
use crate::calls::{Pop, Reply};
use crate::failure::{Kind, Outcome};
use crate::filter::STEPS_PER_TURN;
use crate::sending;

/// Maximum number of popped and unacknowledged messages of a group in one partition.
const FLIGHTS_MAX: usize = 50_000;
const POP_BYTES_MAX: usize = 1 << 20;
/// Delay before a dead letter that could not be stored is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The messages that a group has popped and not acknowledged. This type does no IO.
pub(super) struct Flights {
    /// The first offset that was never popped.
    next: u64,
    by_offset: BTreeMap<u64, Flight>,
    by_time: BTreeSet<(Duration, u64)>,
    is_ordered: bool,
}

#[derive(Clone, Copy)]
struct Flight {
    part: Part,
    visible_at: Duration,
    /// Number of deliveries so far.
    attempts: u32,
}

impl Flights {
    pub(super) fn new(next: u64) -> Flights {
        Flights { next, by_offset: BTreeMap::new(), by_time: BTreeSet::new(), is_ordered: false }
    }

    pub(super) fn len(&self) -> usize {
        self.by_offset.len()
    }

    /// Returns the offset before which the group needs no message.
    pub(super) fn floor(&self) -> u64 {
        self.by_offset.keys().next().map_or(self.next, |first| self.next.min(*first))
    }

    pub(super) fn has_invisible(&self, now: Duration) -> bool {
        self.by_time.last().is_some_and(|(at, _)| now < *at)
    }

    fn takes_new(&self) -> bool {
        self.len() < if self.is_ordered { 1 } else { FLIGHTS_MAX }
    }

    /// Returns the offset whose arrival, and the time whose passing, lets a pop succeed.
    pub(super) fn awaited(&self) -> (u64, Option<Duration>) {
        let decisive = if self.is_ordered { self.by_time.last() } else { self.by_time.first() };
        (if self.takes_new() { self.next } else { u64::MAX }, decisive.map(|(at, _)| *at))
    }

    /// Returns the offsets of the messages that are visible again. An ordered group waits until all of them are.
    fn visible(&self, now: Duration, count_max: usize) -> Vec<u64> {
        if self.is_ordered {
            return if self.has_invisible(now) {
                Vec::new()
            } else {
                self.by_offset.keys().copied().take(count_max).collect()
            };
        }
        self.by_time
            .iter()
            .take_while(|(at, _)| *at <= now)
            .take(count_max)
            .map(|(_, offset)| *offset)
            .collect()
    }

    fn insert(&mut self, offset: u64, flight: Flight) {
        self.remove(offset);
        self.by_offset.insert(offset, flight);
        self.by_time.insert((flight.visible_at, offset));
    }

    fn remove(&mut self, offset: u64) {
        if let Some(flight) = self.by_offset.remove(&offset) {
            self.by_time.remove(&(flight.visible_at, offset));
        }
    }
}

impl Group {
    /// Returns `None` if the group was moved or deleted since it began to pop.
    fn with_flights<T>(&self, act: impl FnOnce(&mut Flights) -> T) -> Option<T> {
        self.progress.lock().flights.as_mut().map(act)
    }

    async fn begin_popping(&self, rocket: &Rocket, partition: &Partition, starts_at_oldest: bool) -> Outcome {
        if self.with_flights(|_| ()).is_none() {
            let start = async {
                Ok(if starts_at_oldest || partition.is_young(rocket).await? {
                    0
                } else {
                    partition.bounds().end
                })
            };
            let next = Box::pin(self.offset_or_start(rocket, partition, start)).await?;
            self.progress.lock().flights.get_or_insert_with(|| Flights::new(next));
        }
        Ok(())
    }

    /// Keeps the messages that the group's subscription has not acknowledged and that have not expired, and forgets the
    /// others.
    async fn keep_unacknowledged(&self, partition: &Partition, messages: &mut Vec<Found>) -> Outcome {
        for expired in self.remove_expired(partition, messages).await? {
            self.with_flights(|flights| flights.remove(expired.offset));
        }
        if !messages.is_empty() {
            let positions = messages.iter().map(|found| found.part.position).collect();
            let mut left = partition.topic.unacknowledged(&self.name, positions).await?.into_iter();
            for done in Vec::from_iter(
                messages.extract_if(.., |found| !found.part.is_in(left.next().flatten().as_deref())),
            ) {
                self.with_flights(|flights| flights.remove(done.offset));
            }
        }
        Ok(())
    }

    pub(super) async fn pop(&self, rocket: &Rocket, partition: &Partition, pop: &Pop) -> Outcome<Reply> {
        let _turn = self.popping.lock().await;
        self.begin_popping(rocket, partition, pop.starts_at_oldest).await?;
        self.with_flights(|flights| flights.is_ordered = pop.is_ordered);
        let mut popped = self.take_visible(rocket, partition, pop).await?;
        let from = self
            .with_flights(|flights| flights.takes_new().then_some(flights.next))
            .flatten()
            .filter(|_| popped.is_empty());
        let mut scanned = None;
        if let Some(from) = from {
            let (filter, bounds, mut bytes, mut steps) = (pop.filter.parse()?, partition.bounds(), 0, 0);
            let collect = |found: Found| {
                if filter.selects(&found.message.properties, &mut steps) {
                    bytes += found.message.body.len();
                    popped.push(found);
                }
                if popped.len() < pop.count_max && bytes < POP_BYTES_MAX && steps < STEPS_PER_TURN {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(None)
                }
            };
            let start = from.max(bounds.start);
            let next = if start < bounds.end {
                partition.scan(start..bounds.end, Purpose::Delivery, collect).await?
            } else {
                start
            };
            if steps >= STEPS_PER_TURN {
                partition.account.next_turn().await;
            }
            self.keep_unacknowledged(partition, &mut popped).await?;
            scanned = Some((from, next));
        }
        let visible_at = rocket.now() + pop.invisible_for;
        let is_recorded = self.with_flights(|flights| {
            if let Some((from, next)) = scanned {
                if flights.next != from {
                    return false;
                }
                flights.next = next;
                // After a move, a consumer may have hidden a message before this broker came to it.
                popped.retain(|found| !flights.by_offset.contains_key(&found.offset));
            }
            for found in &mut popped {
                found.message.retries =
                    flights.by_offset.get(&found.offset).map_or(0, |flight| flight.attempts);
                flights.insert(
                    found.offset,
                    Flight { part: found.part, visible_at, attempts: found.message.retries + 1 },
                );
            }
            true
        });
        Ok(Reply::with_payload(partition.encode(rocket, popped.iter().filter(|_| is_recorded == Some(true)))))
    }

    /// Reads the messages that are visible again, and moves those that have had all their attempts to the dead letters.
    async fn take_visible(&self, rocket: &Rocket, partition: &Partition, pop: &Pop) -> Outcome<Vec<Found>> {
        let (mut visible, mut bytes) = (Vec::new(), 0);
        for offset in
            self.with_flights(|flights| flights.visible(rocket.now(), pop.count_max)).unwrap_or_default()
        {
            match partition.find(offset).await? {
                Some(_) if bytes >= POP_BYTES_MAX => break,
                Some(found) => {
                    bytes += found.message.body.len();
                    visible.push(found);
                }
                None => _ = self.with_flights(|flights| flights.remove(offset)),
            }
        }
        self.keep_unacknowledged(partition, &mut visible).await?;
        let flight_of = |found: &Found| {
            self.with_flights(|flights| flights.by_offset.get(&found.offset).copied()).flatten()
        };
        let spent = Vec::from_iter(visible.extract_if(.., |found| {
            flight_of(found).is_some_and(|flight| flight.attempts > pop.retries_max)
        }));
        for found in spent {
            let (offset, flight) = (found.offset, flight_of(&found));
            if let Err(error) = self.give_up(rocket, partition, found).await {
                tracing::warn!(topic = %partition.name, group = self.name, %error, "could not store a dead letter; retrying");
                let later = flight.map(|flight| Flight { visible_at: rocket.now() + RETRY_DELAY, ..flight });
                self.with_flights(|flights| later.map(|flight| flights.insert(offset, flight)));
            }
        }
        Ok(visible)
    }

    /// Returns where a message is, or `None` if it no longer exists.
    async fn part_at(&self, partition: &Partition, offset: u64) -> Outcome<Option<Part>> {
        match self.with_flights(|flights| flights.by_offset.get(&offset).map(|flight| flight.part)).flatten()
        {
            Some(part) => Ok(Some(part)),
            None => Ok(partition.find(offset).await?.map(|found| found.part)),
        }
    }

    pub(super) async fn acknowledge(&self, partition: &Partition, offset: u64) -> Outcome {
        if let Some(part) = self.part_at(partition, offset).await? {
            partition
                .topic
                .acknowledge_for(&self.name, Acks { cumulative: false, entries: vec![part.acked()] })
                .await?;
        }
        let is_unblocked = self.with_flights(|flights| {
            let was_blocked = !flights.takes_new();
            flights.remove(offset);
            was_blocked
        });
        if is_unblocked == Some(true) {
            self.changed.notify_waiters();
        }
        Ok(())
    }

    pub(super) async fn hide(
        &self,
        rocket: &Rocket,
        partition: &Partition,
        offset: u64,
        attempt: Option<u32>,
        visible_at: Duration,
    ) -> Outcome {
        self.begin_popping(rocket, partition, false).await?;
        let stale = || {
            Kind::StaleReceipt.because(
                "the message was acknowledged, deleted or delivered again since the receipt was issued",
            )
        };
        let part = self.part_at(partition, offset).await?.ok_or_else(stale)?;
        let left = partition.topic.unacknowledged(&self.name, vec![part.position]).await?.pop().flatten();
        let hide = |flights: &mut Flights| {
            let known = flights.by_offset.get(&offset).map(|flight| flight.attempts);
            let is_current = known.zip(attempt).is_none_or(|(known, given)| known <= given)
                && (known.is_some() || flights.len() < FLIGHTS_MAX);
            is_current.then(|| {
                flights.insert(offset, Flight { part, visible_at, attempts: attempt.max(known).unwrap_or(1) })
            })
        };
        part.is_in(left.as_deref()).then(|| self.with_flights(hide)).flatten().flatten().ok_or_else(stale)?;
        self.changed.notify_waiters();
        Ok(())
    }

    /// Stores a message as a dead letter, and then acknowledges it.
    pub(super) async fn give_up(&self, rocket: &Rocket, partition: &Partition, mut found: Found) -> Outcome {
        found.message.retries = self
            .with_flights(|flights| flights.by_offset.get(&found.offset).map(|flight| flight.attempts))
            .flatten()
            .unwrap_or(1);
        sending::store_dead_letter(rocket, &partition.name.without_partition(), &self.name, found.message)
            .await?;
        self.acknowledge(partition, found.offset).await
    }
}
