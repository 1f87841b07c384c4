//! Tests the lanes against targets that refuse one message, or all.

use magnetar_proto_base::ids::{EntryId, LedgerId};
use proptest::prelude::*;

use super::*;

const TARGETS: usize = 3;
const SMALL: usize = 100;
const LARGE: usize = 400_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fate {
    Waiting,
    Refused,
    Released,
}

struct Sent {
    target: usize,
    bytes: usize,
    fate: Fate,
}

#[derive(Clone, Copy, Debug)]
struct Target {
    /// Number of messages that the target takes in one attempt.
    room: usize,
    takes_large: bool,
    /// Whether an attempt releases all its messages or none, as a transaction does.
    is_atomic: bool,
}

const OPEN: Target = Target { room: usize::MAX, takes_large: true, is_atomic: false };
const FULL: Target = Target { room: 0, ..OPEN };
const NARROW: Target = Target { takes_large: false, ..OPEN };

/// The lanes with their log and their targets. A message is its index in `sent`.
struct Model {
    lanes: Lanes<usize, usize>,
    attempts: BTreeMap<usize, Vec<usize>>,
    targets: [Target; TARGETS],
    sent: Vec<Sent>,
    now: Duration,
}

fn rank_of(number: usize) -> Rank {
    let position = Position::new(LedgerId(1), EntryId(number as u64));
    Rank { due_ms: 0, first_position: position, position }
}

impl Model {
    fn new(targets: [Target; TARGETS]) -> Model {
        Model {
            lanes: Lanes::new(),
            attempts: BTreeMap::new(),
            targets,
            sent: Vec::new(),
            now: Duration::ZERO,
        }
    }

    fn send(&mut self, target: usize, bytes: usize, is_loaded: bool) {
        let number = self.sent.len();
        self.sent.push(Sent { target, bytes, fate: Fate::Waiting });
        self.lanes.add(&target, rank_of(number), bytes, is_loaded.then_some(number));
        self.start_attempts();
    }

    /// Delivers a held message again, as the log does after an abort.
    fn redeliver(&mut self, number: usize) {
        if let Some(sent) = self.sent.get(number).filter(|sent| sent.fate != Fate::Released) {
            self.lanes.add(&sent.target, rank_of(number), sent.bytes, Some(number));
        }
        self.start_attempts();
    }

    fn start_attempts(&mut self) {
        while let Some(Attempt { target, messages }) = self.lanes.poll_attempt(self.now) {
            let mut numbers = Vec::new();
            for (position, loaded) in messages {
                let number = position.entry_id.0 as usize;
                assert!(loaded.is_none_or(|loaded| loaded == number) && self.sent[number].target == target);
                numbers.push(number);
            }
            assert!(!numbers.is_empty(), "an attempt has messages");
            assert!(self.attempts.insert(target, numbers).is_none(), "a lane has one attempt at a time");
        }
    }

    fn end_attempt(&mut self, target: usize) {
        let Some(numbers) = self.attempts.remove(&target) else { return };
        let Target { room, takes_large, is_atomic } = self.targets[target];
        let (mut taken, refused): (Vec<usize>, Vec<usize>) =
            numbers.iter().copied().partition(|number| takes_large || self.sent[*number].bytes == SMALL);
        taken.truncate(room);
        if is_atomic && taken.len() < numbers.len() {
            taken.clear();
        }
        let mut verdicts = Verdicts::new();
        for number in numbers {
            assert_ne!(self.sent[number].fate, Fate::Released, "message {number} must be released once");
            self.sent[number].fate = if refused.contains(&number) {
                verdicts.insert(rank_of(number).position, Verdict::Refused);
                Fate::Refused
            } else if taken.contains(&number) {
                let waits = |sent: &Sent| sent.target == target && sent.fate == Fate::Waiting;
                assert!(!self.sent[..number].iter().any(waits), "message {number} must overtake no other");
                verdicts.insert(rank_of(number).position, Verdict::Ended);
                Fate::Released
            } else {
                Fate::Waiting
            };
        }
        self.lanes.on_attempt_ended(&target, &verdicts, self.now);
        self.start_attempts();
    }

    /// Ends each attempt at once while this much time passes.
    fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        loop {
            self.start_attempts();
            if let Some(target) = self.attempts.keys().next().copied() {
                self.end_attempt(target);
            } else if let Some(at) = self.lanes.next_attempt_at().filter(|at| *at <= end) {
                self.now = at;
            } else {
                self.now = end;
                return;
            }
        }
    }

    fn unreleased(&self) -> Vec<usize> {
        (0..self.sent.len()).filter(|number| self.sent[*number].fate != Fate::Released).collect()
    }
}

#[derive(Clone, Debug)]
enum Step {
    Send(usize, usize, bool),
    Redeliver(usize),
    EndAttempt(usize),
    Change(usize, Target),
    Wait(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let send = (0..TARGETS, 0..4_u8, 0..10_u8).prop_map(|(target, size, origin)| {
        Step::Send(target, if size == 0 { LARGE } else { SMALL }, origin > 0)
    });
    let change = (0..TARGETS, 0..4_usize, any::<bool>(), any::<bool>()).prop_map(
        |(target, room, takes_large, is_atomic)| {
            Step::Change(target, Target { room: room * room, takes_large, is_atomic })
        },
    );
    let step = prop_oneof![
        4 => send,
        1 => (0..100_usize).prop_map(Step::Redeliver),
        5 => (0..TARGETS).prop_map(Step::EndAttempt),
        1 => change,
        2 => (0..20_000_u64).prop_map(Step::Wait),
    ];
    proptest::collection::vec(step, 0..300)
}

proptest! {
    #[test]
    fn each_message_is_released_once_and_in_order_and_no_refused_one_holds_up_another(steps in steps()) {
        let mut model = Model::new([OPEN; TARGETS]);
        for step in steps {
            match step {
                Step::Send(target, bytes, is_loaded) => model.send(target, bytes, is_loaded),
                Step::Redeliver(number) => model.redeliver(number),
                Step::EndAttempt(target) => model.end_attempt(target),
                Step::Change(target, changed) => model.targets[target] = changed,
                Step::Wait(ms) => model.now += Duration::from_millis(ms),
            }
        }
        model.targets = [FULL, Target { is_atomic: true, ..NARROW }, OPEN];
        model.run_for(3 * ROUND_INTERVAL);
        for number in model.unreleased() {
            let sent = &model.sent[number];
            prop_assert!(sent.target == 0 || (sent.target == 1 && sent.bytes == LARGE));
        }
        model.targets = [OPEN; TARGETS];
        model.run_for(3 * ROUND_INTERVAL);
        prop_assert!(model.unreleased().is_empty());
        prop_assert_eq!((model.lanes.memory_bytes(), model.lanes.lanes.len()), (0, 0));
    }
}

#[test]
fn a_target_that_refuses_all_keeps_no_message_in_memory_and_holds_up_no_other() {
    let mut model = Model::new([FULL, OPEN, OPEN]);
    for _ in 0..2 * LOADED_MAX.count {
        model.send(0, LARGE, true);
        model.run_for(Duration::ZERO);
    }
    assert_eq!(model.lanes.memory_bytes(), 2 * LOADED_MAX.count * POSITION_BYTES);
    assert!(model.lanes.has_room(true));
    model.send(1, SMALL, true);
    model.run_for(Duration::ZERO);
    assert_eq!(model.unreleased(), Vec::from_iter(0..2 * LOADED_MAX.count));
}

#[test]
fn later_messages_pass_a_refused_one_without_a_pause_and_it_follows_when_it_fits() {
    let mut model = Model::new([Target { is_atomic: true, ..NARROW }; TARGETS]);
    for bytes in [SMALL, LARGE, SMALL, LARGE, SMALL] {
        model.send(0, bytes, true);
    }
    model.run_for(Duration::ZERO);
    assert_eq!(model.unreleased(), [1, 3]);
    model.targets[0] = OPEN;
    model.run_for(ROUND_INTERVAL);
    assert!(model.unreleased().is_empty());
}

#[test]
fn a_target_with_room_for_few_messages_at_a_time_gets_all() {
    for room in 1..10 {
        let mut model = Model::new([Target { room, is_atomic: true, ..OPEN }; TARGETS]);
        for _ in 0..50 {
            model.send(0, SMALL, true);
        }
        model.run_for(Duration::from_secs(60));
        assert!(model.unreleased().is_empty(), "room for {room}");
    }
}
