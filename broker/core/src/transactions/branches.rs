//! Keeps the branches of XA transactions, and decides their outcomes. No IO.
//!
//! ```text
//! join ──▶ active ──▶ sealed ──▶ prepared ──▶ ended
//! ```
//! A branch owns one transaction, which has its acknowledgements and does not time out once the branch is prepared. Its sends
//! are in records that only the queue layer can read. Each attempt to commit writes them in a further, short transaction.
//!
//! The branch's record is written after the transactions that it names, and before their decisions. A restore repeats those
//! decisions, so both transactions of a commit have the same outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_broker_topic::transactions::{Outcome, TransactionError};

use super::branch::{Actor, Branch, BranchName, BranchState, Member, Sends, Step};
use super::outcomes::RETENTION_MS;
use super::producers::namespace_of;
use super::records::{Key, Verdict};
use super::table::{Table, out_of_memory};
use crate::guards;

/// Time after which a branch that is not prepared is rolled back. It is twice the usual limit of a transaction manager.
const UNPREPARED_TIMEOUT_MS: u64 = 10 * 60 * 1_000;
/// Timeout of the transaction that writes the sends. It holds up the readers of their queues.
const ATTEMPT_TIMEOUT_MS: u64 = 30_000;
const MEMBERS_MAX: usize = 64;

/// Maximum number of a namespace's branches at one coordinator that are not finished.
const UNFINISHED_MAX: usize = 1_000;
/// Number of a namespace's finished branches that one coordinator remembers, and that number while memory is scarce.
const FINISHED_MAX: usize = 4_096;
const FINISHED_MIN: usize = 256;

/// The branch's transaction, the index of the member, and the index of the part.
pub(super) type PartKey = (u64, u32, u32);

#[derive(Default)]
pub(super) struct Branches {
    by_name: BTreeMap<BranchName, (Branch, Charge)>,
    namespaces: BTreeMap<String, Namespace>,
    /// The branches that have not ended, by the numbers of their transactions.
    by_number: BTreeMap<u64, BranchName>,
    pub(super) parts: BTreeMap<PartKey, Bytes>,
}

/// The xids of one namespace. The finished ones are in the order of their ends.
#[derive(Default)]
struct Namespace {
    unfinished: BTreeSet<String>,
    finished: BTreeSet<(u64, String)>,
}

fn parts_of(number: u64) -> RangeInclusive<PartKey> {
    (number, 0, 0)..=(number, u32::MAX, u32::MAX)
}

impl Branches {
    fn get(&self, name: &BranchName) -> Option<&Branch> {
        self.by_name.get(name).map(|(branch, _)| branch)
    }

    /// Returns whether a branch has this [full name](BranchName::full).
    pub(super) fn contains(&self, full_name: &str) -> bool {
        let namespace = namespace_of(full_name);
        let Some(xid) = full_name.get(namespace.len() + 1..) else { return false };
        self.by_name.contains_key(&BranchName { namespace: namespace.to_owned(), xid: xid.to_owned() })
    }

    pub(super) fn owns(&self, number: u64) -> bool {
        self.by_number.contains_key(&number)
    }

    /// Returns the branches of a namespace that wait for their transaction manager, each with its xid.
    pub(super) fn in_doubt(&self, namespace: &str) -> Vec<(String, Branch)> {
        let xids = self.namespaces.get(namespace).into_iter().flat_map(|known| &known.unfinished);
        let with_branch = |xid: &String| {
            let branch = self.get(&BranchName { namespace: namespace.to_owned(), xid: xid.clone() })?;
            branch.is_recoverable().then(|| (xid.clone(), branch.clone()))
        };
        xids.filter_map(with_branch).collect()
    }

    /// Returns the time at which the oldest prepared branch of each namespace was prepared.
    pub(super) fn prepared_since(&self) -> BTreeMap<String, u64> {
        let mut oldest = BTreeMap::<String, u64>::new();
        for name in self.by_number.values() {
            if let Some(branch) = self.get(name).filter(|branch| branch.state == BranchState::Prepared) {
                let since_ms = oldest.entry(name.namespace.clone()).or_insert(branch.since_ms);
                *since_ms = branch.since_ms.min(*since_ms);
            }
        }
        oldest
    }
}

impl Table {
    /// Takes a step, unless the branch's state does not allow it, and returns the branch. Every step can be repeated.
    pub(super) fn step_branch(
        &mut self,
        name: &BranchName,
        actor: &Actor,
        step: Step,
    ) -> Result<Option<Branch>, TransactionError> {
        let written = self.out.records.len();
        let needs_proof = !matches!(step, Step::Peek);
        match (self.permitted_branch(name, actor)?, step) {
            (Some(branch), step) => self.advance(name, branch, actor, step)?,
            (None, Step::Join(member)) => self.open_branch(name, actor, member)?,
            // The record keeps a client from replaying a part of the branch's work.
            (None, Step::Abandon) => {
                let branch = Branch::new(actor.role.clone(), self.take_number(), self.out.now_ms);
                self.end_branch(name, branch, Outcome::Aborted, false);
            }
            (None, _) => {}
        }
        if needs_proof && self.out.records.len() == written {
            // The write fails if another broker has taken the coordinator over, and may know more.
            self.save_term();
        }
        Ok(self.branches.get(name).cloned())
    }

    /// Returns one part of a branch's sends, unless the branch has ended.
    pub(super) fn read_branch(
        &self,
        name: &BranchName,
        actor: &Actor,
        index: usize,
    ) -> Result<String, TransactionError> {
        let branch = self.permitted_branch(name, actor)?.ok_or(TransactionError::NotFound)?;
        let part = self.branches.parts.range(parts_of(branch.number)).nth(index);
        part.map(|(_, text)| String::from_utf8_lossy(text).into_owned()).ok_or(TransactionError::NotFound)
    }

    fn permitted_branch(&self, name: &BranchName, actor: &Actor) -> Result<Option<Branch>, TransactionError> {
        match self.branches.get(name) {
            Some(branch) if !actor.may_finish(branch) => Err(TransactionError::OtherRole),
            found => Ok(found.cloned()),
        }
    }

    fn open_branch(
        &mut self,
        name: &BranchName,
        actor: &Actor,
        member: Member,
    ) -> Result<(), TransactionError> {
        let known = self.branches.namespaces.get(&name.namespace);
        if known.is_some_and(|known| known.unfinished.len() >= UNFINISHED_MAX) {
            return Err(TransactionError::NotAllowed(format!(
                "a namespace may have {UNFINISHED_MAX} unfinished XA branches at one coordinator; finish or forget some"
            )));
        }
        let payer = self.producers.payer_of(&name.namespace);
        payer.check_memory(Purpose::Transactions, size_of::<Branch>()).map_err(out_of_memory)?;
        let number = self.begin(actor.role.clone(), UNPREPARED_TIMEOUT_MS)?.number;
        self.save(number);
        let mut branch = Branch::new(actor.role.clone(), number, self.out.now_ms);
        branch.members.push(member);
        self.store_branch(name, branch);
        Ok(())
    }

    fn advance(
        &mut self,
        name: &BranchName,
        mut branch: Branch,
        actor: &Actor,
        step: Step,
    ) -> Result<(), TransactionError> {
        let is_unprepared = matches!(branch.state, BranchState::Active | BranchState::Sealed);
        let is_prepared = branch.state == BranchState::Prepared;
        match step {
            Step::Join(_) if actor.role != branch.role => return Err(TransactionError::OtherRole),
            Step::Join(member) if is_unprepared => return self.join_branch(name, branch, member),
            Step::Store(sends) if is_unprepared => return self.store_sends(name, branch, sends),
            Step::Seal { prepares } if is_unprepared => {
                branch.state = BranchState::Sealed;
                if prepares && branch.is_complete() {
                    branch.state = BranchState::Prepared;
                    branch.since_ms = self.out.now_ms;
                    if guards::PREPARED_BRANCH_NEVER_TIMES_OUT.stops(true) {
                        self.cancel_timeout(branch.number);
                    }
                }
                self.store_branch(name, branch);
            }
            Step::Attempt { is_one_phase }
                if branch.parts > 0 && (is_prepared || (is_one_phase && branch.is_complete())) =>
            {
                self.decide_if_open(branch.attempt, Verdict::FORCED_ABORT);
                let number = self.begin(branch.role.clone(), ATTEMPT_TIMEOUT_MS)?.number;
                self.save(number);
                branch.attempt = Some(number);
                self.store_branch(name, branch);
            }
            Step::Commit { attempt, is_heuristic }
                if is_prepared || (!is_heuristic && branch.is_complete()) =>
            {
                let has_sends =
                    attempt == branch.attempt && attempt.is_some_and(|number| self.is_open(number));
                if has_sends || branch.parts == 0 {
                    self.end_branch(name, branch, Outcome::Committed, is_heuristic);
                }
            }
            Step::RollBack { is_heuristic } if is_prepared || (is_unprepared && !is_heuristic) => {
                self.end_branch(name, branch, Outcome::Aborted, is_heuristic)
            }
            Step::Abandon if is_unprepared => self.end_branch(name, branch, Outcome::Aborted, false),
            Step::Forget => {
                if let BranchState::Ended { outcome, is_heuristic: true } = branch.state {
                    self.end_branch(name, branch, outcome, false);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn join_branch(
        &mut self,
        name: &BranchName,
        mut branch: Branch,
        member: Member,
    ) -> Result<(), TransactionError> {
        match branch.members.iter().find(|known| known.client == member.client).copied() {
            // The client has lost the connection that had its work, and it does not replay acknowledgements.
            Some(known) if known.connection != member.connection && !known.has_stored => {
                self.end_branch(name, branch, Outcome::Aborted, false)
            }
            None if branch.state == BranchState::Active => {
                if branch.members.len() >= MEMBERS_MAX {
                    let rule = format!("an XA branch may use at most {MEMBERS_MAX} connections");
                    return Err(TransactionError::NotAllowed(rule));
                }
                branch.members.push(member);
                self.store_branch(name, branch);
            }
            _ => {}
        }
        Ok(())
    }

    fn store_sends(
        &mut self,
        name: &BranchName,
        mut branch: Branch,
        sends: Sends,
    ) -> Result<(), TransactionError> {
        let is_sender = |member: &Member| member.connection == sends.connection && !member.has_stored;
        let Some(member) = branch.members.iter().position(is_sender) else { return Ok(()) };
        let key = (branch.number, member as u32, sends.index);
        if !sends.text.is_empty() && !self.branches.parts.contains_key(&key) {
            let payer = self.producers.payer_of(&name.namespace);
            payer.check_memory(Purpose::Transactions, sends.text.len()).map_err(out_of_memory)?;
            let text = Bytes::from(sends.text);
            Key::Sends(key).put_bytes(text.clone(), &mut self.out);
            self.branches.parts.insert(key, text);
        }
        branch.state = BranchState::Sealed;
        branch.parts = self.branches.parts.range(parts_of(branch.number)).count();
        if let Some(size) = sends.total {
            branch.members[member].has_stored = true;
            branch.size.sends += size.sends;
            branch.size.bytes += size.bytes;
            branch.size.acknowledgements += size.acknowledgements;
        }
        self.store_branch(name, branch);
        Ok(())
    }

    fn end_branch(&mut self, name: &BranchName, mut branch: Branch, outcome: Outcome, is_heuristic: bool) {
        branch.state = BranchState::Ended { outcome, is_heuristic };
        branch.since_ms = self.out.now_ms;
        branch.members = Vec::new();
        let parts = Vec::from_iter(self.branches.parts.extract_if(parts_of(branch.number), |_, _| true));
        self.store_branch(name, branch.clone());
        self.decide_transactions_of(&branch, outcome);
        for (key, _) in parts {
            Key::Sends(key).delete(&mut self.out);
        }
        self.forget_old_branches(&name.namespace);
    }

    fn decide_transactions_of(&mut self, branch: &Branch, outcome: Outcome) {
        for number in [Some(branch.number), branch.attempt] {
            self.decide_if_open(number, Verdict { outcome, by_client: true });
        }
    }

    fn is_open(&self, number: u64) -> bool {
        self.transactions.get(&number).is_some_and(|transaction| transaction.header.verdict.is_none())
    }

    fn decide_if_open(&mut self, number: Option<u64>, verdict: Verdict) {
        if let Some(number) = number.filter(|number| self.is_open(*number)) {
            self.decide(number, verdict);
        }
    }

    /// Rolls back the branch that owns a transaction, unless it is prepared.
    pub(super) fn abort_branch_of(&mut self, number: u64) -> Result<(), TransactionError> {
        let name = self.branches.by_number[&number].clone();
        let branch = self.branches.by_name[&name].0.clone();
        if guards::PREPARED_BRANCH_NEVER_TIMES_OUT.stops(branch.state == BranchState::Prepared) {
            return Err(TransactionError::NotAllowed(format!(
                "the transaction belongs to a prepared XA branch; decide it with `magnetar admin transactions rollback-xa {} \
                 --xid {}`",
                name.namespace, name.xid
            )));
        }
        self.end_branch(&name, branch, Outcome::Aborted, false);
        Ok(())
    }

    fn store_branch(&mut self, name: &BranchName, branch: Branch) {
        Key::Branch(name.clone()).put(&branch, &mut self.out);
        self.set_branch(name.clone(), Some(branch));
    }

    fn delete_branch(&mut self, name: BranchName) {
        Key::Branch(name.clone()).delete(&mut self.out);
        self.set_branch(name, None);
    }

    /// Sets or removes a branch in memory.
    pub(super) fn set_branch(&mut self, name: BranchName, branch: Option<Branch>) {
        let branches = &mut self.branches;
        let mut namespace = branches.namespaces.remove(&name.namespace).unwrap_or_default();
        if let Some((earlier, _)) = branches.by_name.remove(&name) {
            branches.by_number.remove(&earlier.number);
            namespace.unfinished.remove(&name.xid);
            namespace.finished.remove(&(earlier.since_ms, name.xid.clone()));
        }
        if let Some(branch) = branch {
            if matches!(branch.state, BranchState::Ended { is_heuristic: false, .. }) {
                namespace.finished.insert((branch.since_ms, name.xid.clone()));
            } else {
                namespace.unfinished.insert(name.xid.clone());
            }
            if !matches!(branch.state, BranchState::Ended { .. }) {
                branches.by_number.insert(branch.number, name.clone());
            }
            let sends: usize =
                branches.parts.range(parts_of(branch.number)).map(|(_, text)| text.len()).sum();
            let names =
                name.namespace.len() + 2 * name.xid.len() + branch.role.as_ref().map_or(0, String::len);
            let bytes = 2 * size_of::<(BranchName, Branch)>() + names + sends;
            let charge = self.producers.payer_of(&name.namespace).charge(Purpose::Transactions, bytes);
            branches.by_name.insert(name.clone(), (branch, charge));
        }
        if !namespace.unfinished.is_empty() || !namespace.finished.is_empty() {
            branches.namespaces.insert(name.namespace, namespace);
        }
    }

    /// Forgets the finished branches of a namespace that are too old or too many.
    fn forget_old_branches(&mut self, namespace: &str) {
        let is_scarce = self.producers.payer_of(namespace).is_scarce(Purpose::Transactions);
        let kept_max = if is_scarce { FINISHED_MIN } else { FINISHED_MAX };
        while let Some(known) = self.branches.namespaces.get(namespace)
            && let Some((ended_ms, xid)) = known.finished.first()
            && (known.finished.len() > kept_max || ended_ms + RETENTION_MS <= self.out.now_ms)
        {
            let name = BranchName { namespace: namespace.to_owned(), xid: xid.clone() };
            self.delete_branch(name);
        }
    }

    pub(super) fn expire_branches(&mut self) {
        for namespace in Vec::from_iter(self.branches.namespaces.keys().cloned()) {
            self.forget_old_branches(&namespace);
        }
    }

    /// Rolls back the branches of a deleted namespace, and forgets them.
    pub(super) fn forget_branches_in(&mut self, namespace: &str) {
        let first = BranchName { namespace: namespace.to_owned(), xid: String::new() };
        let own = self.branches.by_name.range(first..).take_while(|(name, _)| name.namespace == namespace);
        for (name, branch) in Vec::from_iter(own.map(|(name, (branch, _))| (name.clone(), branch.clone()))) {
            if self.branches.owns(branch.number) {
                self.end_branch(&name, branch, Outcome::Aborted, false);
            }
            self.delete_branch(name);
        }
    }

    /// Repeats the decisions and the deletions that a crash has cut off, and stops the timeouts of the prepared branches.
    pub(super) fn restore_branches(&mut self) {
        let Branches { parts, by_number, .. } = &mut self.branches;
        for (key, _) in parts.extract_if(.., |key, _| !by_number.contains_key(&key.0)) {
            Key::Sends(key).delete(&mut self.out);
        }
        let all = self.branches.by_name.iter().map(|(name, (branch, _))| (name.clone(), branch.clone()));
        for (name, branch) in Vec::from_iter(all) {
            match branch.state {
                BranchState::Ended { outcome, .. } => self.decide_transactions_of(&branch, outcome),
                BranchState::Prepared if guards::PREPARED_BRANCH_SURVIVES_A_CRASH.stops(true) => {
                    self.cancel_timeout(branch.number)
                }
                BranchState::Active | BranchState::Sealed | BranchState::Prepared => {}
            }
            // The sends are charged only now, because they may follow their branch in the log.
            self.set_branch(name, Some(branch));
        }
    }
}
