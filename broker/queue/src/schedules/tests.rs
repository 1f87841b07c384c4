//! Tests the order in which the lanes release a target's messages.

use bytes::Bytes;
use magnetar_broker_metadata::access::Caller;
use magnetar_common::random::{Random, SeededRandom};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::api::MessageMetadata;
use magnetar_proto_pulsar::entry;

use super::held::Held;
use super::lanes::{Attempt, Lanes};
use super::postponed::{OVERDUE_MS_MAX, Postponed};
use super::{Scheduling, Timing, log_of};

/// One target's messages on their way through the log and the lanes.
#[derive(Default)]
struct Model {
    log: Vec<Held>,
    appended: u64,
    lanes: Lanes,
    postponed: Postponed,
    attempt: Option<Attempt>,
    released: Vec<u64>,
    now_ms: u64,
}

impl Model {
    fn append(&mut self, stored: &Bytes) {
        self.appended += 1;
        self.log.push(Held::parse(Position::new(LedgerId(1), EntryId(self.appended)), stored).unwrap());
    }

    fn send(&mut self, number: u64) {
        let timing = Timing { repeats: Some(0), ..Default::default() };
        let id = &number.to_string();
        let sender = &Caller::default();
        let scheduling =
            Scheduling { id, sender, timing: &timing, passing_properties: &[], now_ms: self.now_ms };
        let message = entry::build(&MessageMetadata::default(), b"");
        let queue = log_of(&"public/default".parse().unwrap());
        self.append(&scheduling.entry_for(&message, &queue).unwrap());
    }

    /// Delivers one due entry. New messages keep their order among themselves, and the others come in any order.
    fn deliver(&mut self, random: &dyn Random) {
        let is_new = |held: &Held| held.position.entry_id.0 == held.rank().first_position.1;
        let first_new = self.log.iter().position(is_new);
        let mut due = Vec::new();
        for (index, held) in self.log.iter().enumerate() {
            if held.deliver_at_ms <= self.now_ms && (!is_new(held) || first_new == Some(index)) {
                due.push(index);
            }
        }
        if !due.is_empty() && self.lanes.has_room() {
            let index = due[random.below(due.len() as u64) as usize];
            self.lanes.add(self.log.remove(index));
        }
        self.start_attempt();
    }

    fn start_attempt(&mut self) {
        self.postponed.forget_overdue(self.now_ms);
        for attempt in self.lanes.start_attempts(&self.postponed, self.now_ms) {
            assert!(self.attempt.replace(attempt).is_none(), "a lane has one attempt at a time");
        }
    }

    fn end_attempt(&mut self, is_refusing: bool) {
        let Some(attempt) = self.attempt.take() else { return };
        if is_refusing && attempt.postponed_to.is_none() {
            self.attempt = self.lanes.after_refusal(attempt, self.now_ms);
            self.start_attempt();
            return;
        }
        for held in &attempt.messages {
            if let Some(returns_ms) = attempt.postponed_to {
                self.append(&held.successor(held.schedule.next, returns_ms, self.now_ms));
                self.postponed.add(held, returns_ms);
            } else {
                self.released.push(held.schedule.id.parse().unwrap());
                self.postponed.remove(held);
            }
        }
        self.lanes.finish(&attempt);
        self.start_attempt();
    }

    /// Runs with a target that takes everything, until nothing is left.
    fn drain(&mut self, random: &dyn Random) {
        for _ in 0..100_000 {
            if self.log.is_empty() && self.lanes.loaded_bytes() == 0 {
                return;
            }
            self.now_ms += 1;
            self.deliver(random);
            self.end_attempt(false);
        }
        panic!("the messages must be released");
    }
}

#[test]
fn messages_keep_their_order_however_refusals_and_returns_fall() {
    for seed in 0..100 {
        let random: &dyn Random = &SeededRandom::new(seed);
        let mut model = Model::default();
        let mut sent = 0;
        for _ in 0..300 {
            match random.below(10) {
                0 => {
                    model.send(sent);
                    sent += 1;
                }
                1 | 2 => model.now_ms += random.below(700),
                3..=5 => model.end_attempt(random.below(3) > 0),
                _ => model.deliver(random),
            }
        }
        model.drain(random);
        assert_eq!(model.released, Vec::from_iter(0..sent), "seed {seed}");
        assert_eq!(model.postponed.bytes(), 0);
    }
}

#[test]
fn a_target_with_room_for_few_messages_at_a_time_gets_all_in_their_order() {
    for room in 1..10 {
        let random: &dyn Random = &SeededRandom::new(room as u64);
        let mut model = Model::default();
        for number in 0..50 {
            model.send(number);
            model.deliver(random);
        }
        for _ in 0..1_000 {
            model.now_ms += 100;
            for _ in 0..50 {
                model.deliver(random);
            }
            let is_too_many = model.attempt.as_ref().is_some_and(|attempt| attempt.messages.len() > room);
            model.end_attempt(is_too_many);
        }
        assert_eq!(model.released, Vec::from_iter(0..50), "room for {room}");
    }
}

/// Returns a model in which message 0 has been postponed.
fn with_postponed_message(random: &dyn Random) -> Model {
    let mut model = Model::default();
    model.send(0);
    model.deliver(random);
    model.end_attempt(true);
    model.end_attempt(true);
    model.now_ms = model.log[0].deliver_at_ms;
    model
}

#[test]
fn full_lanes_make_room_for_the_message_that_they_wait_for() {
    let random: &dyn Random = &SeededRandom::new(0);
    let mut model = with_postponed_message(random);
    let first = model.log.remove(0);
    let mut sent = 1;
    while model.lanes.has_room() {
        model.send(sent);
        model.deliver(random);
        sent += 1;
    }
    model.log.push(first);
    model.drain(random);
    assert_eq!(model.released, Vec::from_iter(0..sent));
}

#[test]
fn a_postponed_message_that_has_left_the_log_delays_later_ones_only_for_a_while() {
    let random: &dyn Random = &SeededRandom::new(0);
    let mut model = with_postponed_message(random);
    model.log.clear();
    model.send(1);
    model.deliver(random);
    assert!(model.attempt.is_none());
    model.now_ms += OVERDUE_MS_MAX + 1;
    model.start_attempt();
    model.end_attempt(false);
    assert_eq!(model.released, [1]);
}

#[test]
fn a_parked_message_delays_no_other_and_is_due_again_when_it_is_resumed() {
    let mut model = Model { now_ms: 5, ..Model::default() };
    model.send(0);
    let refused = model.log.remove(0);
    model.append(&refused.parked("no permission".into(), 10));
    let parked = model.log.remove(0);
    model.append(&parked.successor(parked.schedule.next, 20, 20));
    let rewritten = model.log.remove(0);
    model.postponed.add(&rewritten, 20);
    assert_eq!(rewritten.parking_reason(), Some("no permission"));
    assert_eq!((rewritten.is_postponed(), model.postponed.bytes()), (false, 0));
    model.append(&rewritten.resumed(None, 30));
    assert_eq!((model.log[0].parking_reason(), model.log[0].schedule.next), (None, refused.schedule.next));
}
