//! Defines the steps that are possible in a state of the model, and their effects.

use super::Model;
use super::state::{
    Change, Message, Part, Recovery, RequestKind, Running, State, bookies_of, ids, payload, quorum,
};
use crate::defect::Defect;
use magnetar_ledger::protocol::fencing::Answer;
use magnetar_ledger::protocol::quorum::{Quorum, Slots};
use magnetar_ledger::protocol::record;
use magnetar_ledger::protocol::recovery::{self, RecoveryMachine};
use magnetar_ledger::protocol::writer::{self, AddOutcome, PendingEntry};
use magnetar_proto_base::ids::EntryId;
use magnetar_proto_bookkeeper::metadata_format::LedgerState;
use std::collections::BTreeMap;

/// The client number of the writer.
const WRITER: u8 = 0;

/// Number of entries that a recovery reads concurrently. A larger window would only add states, because
/// results are evaluated in order.
const WINDOW: u64 = 1;

/// A transition of the model.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Append,
    /// The writer stores its ensemble change in the metadata.
    Record,
    /// A recovery begins an attempt.
    Begin(usize),
    Close(usize),
    Deliver(usize),
    GiveUp(usize),
}

impl State {
    /// Executes `step`, which must be [possible](Self::possible) in this state.
    pub(super) fn take(&mut self, model: &Model, step: Step) {
        match step {
            Step::Append => {
                let writer = self.writer.change();
                let _ = writer.machine.append(payload(EntryId(writer.appended)));
                writer.appended += 1;
                self.act(model);
            }
            Step::Record => self.record_change(model),
            Step::Begin(index) => self.begin(model, index),
            Step::Close(index) => self.close(index),
            Step::Deliver(index) => {
                let message = self.messages.swap_remove(index);
                self.deliver(model, message);
            }
            Step::GiveUp(index) => {
                self.losses_left -= 1;
                let sender = self.messages[index].sender.take();
                let Message { slot, kind, .. } = self.messages[index];
                match kind {
                    RequestKind::Add { id, .. } => self.added(model, sender, slot, id, AddOutcome::Failed),
                    RequestKind::Ask { entry, .. } => {
                        let unknown = match model.defect {
                            Some(Defect::ErrorTakenForAbsence) => Answer::Absent,
                            _ => Answer::Unknown,
                        };
                        self.answered(model, sender, slot, entry, unknown);
                    }
                }
            }
        }
        self.normalize();
        self.record.settle();
        self.writer.settle();
        for recovery in &mut self.recoveries {
            recovery.settle();
        }
    }

    /// Describes a step for a violation report.
    pub(super) fn describe(&self, step: Step) -> String {
        match step {
            Step::Deliver(index) | Step::GiveUp(index) => format!("{step:?}: {:?}", self.messages[index]),
            Step::Record => format!("{step:?}: {:?}", self.writer.change.as_ref().map(|c| &c.ensemble)),
            Step::Close(index) => format!("{step:?} at {:?}", self.recoveries[index].closing),
            Step::Append | Step::Begin(_) => format!("{step:?}"),
        }
    }

    /// Returns the steps that are possible in this state.
    pub(super) fn possible(&self, model: &Model) -> Vec<Step> {
        let mut steps = Vec::new();
        let confirmed = self.writer.machine.last_add_confirmed().map_or(0, |last| last.0 + 1);
        let most = model.entries.min(confirmed + model.pipeline);
        if self.writer.machine.failure().is_none() && self.writer.appended < most {
            steps.push(Step::Append);
        }
        if self.writer.change.is_some() {
            steps.push(Step::Record);
        }
        for (index, recovery) in self.recoveries.iter().enumerate() {
            if recovery.closing.is_some() {
                steps.push(Step::Close(index));
            } else if !recovery.done && recovery.running.is_none() && recovery.attempts_left > 0 {
                steps.push(Step::Begin(index));
            }
        }
        for (index, message) in self.messages.iter().enumerate() {
            steps.push(Step::Deliver(index));
            if self.losses_left > 0 && message.sender.is_some() {
                steps.push(Step::GiveUp(index));
            }
        }
        steps
    }

    fn deliver(&mut self, model: &Model, message: Message) {
        let Message { bookie, sender, slot, kind } = message;
        let bookie = &mut self.bookies[usize::from(bookie)];
        match kind {
            RequestKind::Add { id, last_add_confirmed, recovery, .. } => {
                if bookie.fenced && !recovery {
                    return self.added(model, sender, slot, id, AddOutcome::Fenced);
                }
                bookie.store(id, last_add_confirmed);
                self.added(model, sender, slot, id, AddOutcome::Stored);
            }
            RequestKind::Ask { entry, fencing } => {
                bookie.fenced |= fencing;
                let found = match entry {
                    Some(entry) => bookie.entry(entry),
                    None => bookie.newest(),
                };
                let answer = found.map_or(Answer::Absent, Answer::Entry);
                self.answered(model, sender, slot, entry, answer);
            }
        }
    }

    fn added(&mut self, model: &Model, sender: Option<u8>, slot: u8, id: EntryId, outcome: AddOutcome) {
        match sender {
            None => {}
            Some(WRITER) => {
                self.writer.change().machine.on_added(usize::from(slot), id, outcome);
                self.act(model);
            }
            Some(number) => {
                if let Some(running) = &mut self.recoveries[usize::from(number) - 1].change().running {
                    running.machine.tell_writer(|writer| writer.on_added(usize::from(slot), id, outcome));
                }
                self.act_recovery(model, usize::from(number) - 1);
            }
        }
    }

    fn answered(
        &mut self,
        model: &Model,
        sender: Option<u8>,
        slot: u8,
        entry: Option<EntryId>,
        answer: Answer,
    ) {
        let Some(number) = sender else { return };
        let index = usize::from(number) - 1;
        if let Some(running) = &mut self.recoveries[index].change().running {
            running.machine.on_answer(usize::from(slot), entry, answer);
        }
        self.act_recovery(model, index);
    }

    fn act(&mut self, model: &Model) {
        while let Some(action) = self.writer.change().machine.poll_action() {
            match action {
                writer::Action::Send { slot, entry } => {
                    let (bookie, generation) = self.writer.slots[slot];
                    self.messages.push(add(bookie, WRITER, slot, generation, &entry, false));
                }
                writer::Action::ChangeEnsemble { first_entry, failed, .. } => {
                    let before: Vec<u8> = self.writer.slots.iter().map(|(bookie, _)| *bookie).collect();
                    let (ensemble, slots) = replace(model, &before, failed);
                    if slots.is_empty() {
                        self.writer.change().machine.on_no_replacement();
                        continue;
                    }
                    self.writer.change().change = Some(Change { first_entry, before, ensemble, slots });
                    if model.defect == Some(Defect::AckBeforeChangeRecorded) {
                        self.take_over_change();
                    }
                }
            }
        }
    }

    fn take_over_change(&mut self) {
        let writer = self.writer.change();
        let Some(change) = &writer.change else { return };
        let fresh = |slot: &usize| writer.slots[*slot].0 != change.ensemble[*slot];
        let fresh: Vec<usize> = change.slots.iter().filter(fresh).collect();
        for slot in fresh {
            writer.slots[slot] = (change.ensemble[slot], writer.slots[slot].1 + 1);
        }
        writer.machine.on_ensemble_changed(change.slots);
    }

    fn record_change(&mut self, model: &Model) {
        let change = self.writer.change.clone().expect("there is a change");
        let before = ids(&change.before);
        let ensemble = ids(&change.ensemble);
        match record::change_ensemble(&self.record, change.first_entry, &before, &ensemble) {
            Ok(changed) => {
                if let Some(record) = changed {
                    self.record = Part::new(record);
                }
                if model.defect != Some(Defect::AckBeforeChangeRecorded) {
                    self.take_over_change();
                }
            }
            Err(_) => self.writer.change().machine.on_taken_over(),
        }
        self.writer.change().change = None;
        self.act(model);
    }

    fn begin(&mut self, model: &Model, index: usize) {
        if let Some(record) = record::begin_recovery(&self.record) {
            self.record = Part::new(record);
        }
        let recovery = self.recoveries[index].change();
        recovery.attempts_left -= 1;
        if matches!(self.record.state, LedgerState::Closed { .. }) {
            recovery.done = true;
            return;
        }
        let (ensemble_size, write, _) = model.sizes;
        let quorum = match model.defect {
            Some(Defect::EndWithoutCoverage) => Quorum::new(ensemble_size, write, write).expect("valid"),
            _ => quorum(model),
        };
        let (start, ensemble) = self.record.last_segment();
        let asked = bookies_of(ensemble);
        recovery.running = Some(Running {
            machine: RecoveryMachine::new(quorum, start, WINDOW),
            slots: asked.iter().map(|bookie| (*bookie, 0)).collect(),
            asked,
            segments: BTreeMap::new(),
        });
        self.act_recovery(model, index);
    }

    fn act_recovery(&mut self, model: &Model, index: usize) {
        let sender = index as u8 + 1;
        let recovery = self.recoveries[index].change();
        let Recovery { running: Some(running), closing, .. } = recovery else { return };
        while let Some(action) = running.machine.poll_action() {
            match action {
                recovery::Action::Ask { slot, entry } => {
                    let unfenced = model.defect == Some(Defect::RecoveryReadsUnfenced) && entry.is_some();
                    let kind = RequestKind::Ask { entry, fencing: !unfenced };
                    let bookie = running.asked[slot];
                    self.messages.push(Message { bookie, sender: Some(sender), slot: slot as u8, kind });
                }
                recovery::Action::Send { slot, mut entry } => {
                    if model.defect == Some(Defect::RecoveredTakenForConfirmed) {
                        entry.last_add_confirmed = entry.id.prev();
                    }
                    let (bookie, generation) = running.slots[slot];
                    self.messages.push(add(bookie, sender, slot, generation, &entry, true));
                }
                recovery::Action::Replace { first_entry, failed, .. } => {
                    let before: Vec<u8> = running.slots.iter().map(|(bookie, _)| *bookie).collect();
                    let (ensemble, changed) = replace(model, &before, failed);
                    for slot in changed.iter() {
                        running.slots[slot] = (ensemble[slot], running.slots[slot].1 + 1);
                    }
                    if changed.is_empty() {
                        running.machine.tell_writer(|writer| writer.on_no_replacement());
                    } else {
                        running.segments.insert(first_entry, ensemble);
                        running.machine.tell_writer(|writer| writer.on_ensemble_changed(changed));
                    }
                }
            }
        }
        match running.machine.outcome() {
            None => {}
            Some(Ok(recovered)) => {
                let last_entry = recovered.last_entry;
                let length = recovered.length.unwrap_or(0);
                *closing = Some(LedgerState::Closed { last_entry, length });
            }
            Some(Err(_)) => recovery.running = None,
        }
    }

    fn close(&mut self, index: usize) {
        let recovery = self.recoveries[index].change();
        let closed = recovery.closing.take().expect("the end was found");
        let running = recovery.running.take().expect("a closing recovery has a running attempt");
        recovery.done = true;
        let segments = running.segments.iter().map(|(first, ensemble)| (*first, ids(ensemble))).collect();
        let wanted = record::close_recovered(&self.record, closed, &segments);
        if let Some(record) = wanted.expect("a ledger is never reopened") {
            self.record = Part::new(record);
        }
    }

    /// Removes details that cannot affect later steps, so that equivalent states are merged. No client waits
    /// for a response if it has finished or the bookie was replaced. A request that no client waits for is
    /// dropped if it would change nothing.
    fn normalize(&mut self) {
        if matches!(self.record.state, LedgerState::Closed { .. }) {
            // Once the ledger is closed, recoveries accept its end, and their requests in flight can only
            // fence and add replicas.
            for recovery in self.recoveries.iter_mut().filter(|recovery| !recovery.is_over()) {
                *recovery.change() = Recovery { attempts_left: 0, running: None, closing: None, done: true };
            }
            self.messages.retain(|message| message.sender == Some(WRITER));
        }
        let writer = &*self.writer;
        let recoveries = &self.recoveries;
        let waits = |sender: u8, slot: usize, kind: &RequestKind| match (sender, kind) {
            (WRITER, RequestKind::Add { generation, .. }) => {
                writer.machine.failure().is_none() && writer.slots[slot].1 == *generation
            }
            (number, kind) => {
                let recovery = &recoveries[usize::from(number) - 1];
                recovery.closing.is_none()
                    && recovery.running.as_ref().is_some_and(|running| match kind {
                        RequestKind::Add { generation, .. } => running.slots[slot].1 == *generation,
                        RequestKind::Ask { entry, .. } => running.machine.awaits(*entry),
                    })
            }
        };
        for message in &mut self.messages {
            let slot = usize::from(message.slot);
            message.sender = message.sender.filter(|sender| waits(*sender, slot, &message.kind));
        }
        let bookies = &self.bookies;
        self.messages.retain(|message| {
            let bookie = &bookies[usize::from(message.bookie)];
            message.sender.is_some()
                || match message.kind {
                    RequestKind::Add { id, last_add_confirmed, recovery, .. } => {
                        bookie.stored_lac(id) != Some(last_add_confirmed) && (recovery || !bookie.fenced)
                    }
                    RequestKind::Ask { fencing, .. } => fencing && !bookie.fenced,
                }
        });
        // If no client waits for a request, its remaining fields have no effect.
        for message in self.messages.iter_mut().filter(|message| message.sender.is_none()) {
            message.slot = 0;
            match &mut message.kind {
                RequestKind::Add { generation, .. } => *generation = 0,
                RequestKind::Ask { entry, .. } => *entry = None,
            }
        }
    }
}

/// Builds an add request. The model reconstructs payloads from entry ids, so the payload must be the one that
/// was appended.
fn add(bookie: u8, sender: u8, slot: usize, generation: u8, entry: &PendingEntry, recovery: bool) -> Message {
    let PendingEntry { id, prefix: _, payload: bytes, length, last_add_confirmed } = entry;
    assert!(
        *bytes == payload(*id) && *length == id.0 + 1,
        "the entry differs from the one that was appended"
    );
    let kind = RequestKind::Add { generation, id: *id, last_add_confirmed: *last_add_confirmed, recovery };
    Message { bookie, sender: Some(sender), slot: slot as u8, kind }
}

/// Replaces the failed slots with the lowest-numbered spare bookies. Returns the new ensemble and the slots
/// that changed.
fn replace(model: &Model, before: &[u8], failed: Slots) -> (Vec<u8>, Slots) {
    let spare = (0..model.bookies as u8).filter(|bookie| !before.contains(bookie));
    let mut ensemble = before.to_vec();
    let mut changed = Slots::NONE;
    for (slot, bookie) in failed.iter().zip(spare) {
        ensemble[slot] = bookie;
        changed.insert(slot);
    }
    (ensemble, changed)
}
