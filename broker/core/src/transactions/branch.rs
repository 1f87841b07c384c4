//! Defines a branch of an XA transaction and the steps that change it. These values are stored, and travel between brokers.

use magnetar_broker_topic::transactions::Outcome;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BranchName {
    pub namespace: String,
    pub xid: String,
}

impl BranchName {
    /// Returns the name by which the branch's coordinator is found.
    pub fn full(&self) -> String {
        format!("{}/{}", self.namespace, self.xid)
    }
}

/// The caller that takes a step.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Actor {
    pub role: Option<String>,
    /// Whether the caller administers the branch's tenant.
    pub is_administrator: bool,
}

impl Actor {
    pub fn may_finish(&self, branch: &Branch) -> bool {
        self.is_administrator || self.role == branch.role
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BranchState {
    /// Connections may join.
    Active,
    /// The members must store their work, and no further one may join.
    Sealed,
    Prepared,
    /// A heuristic outcome is an operator's. It stays until the transaction manager forgets it.
    Ended {
        outcome: Outcome,
        is_heuristic: bool,
    },
}

/// A connection that has work of a branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// A number that stays the same when the client connects again, and one that changes then.
    pub client: u64,
    pub connection: u64,
    pub has_stored: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchSize {
    pub sends: u64,
    /// The size of the sends.
    pub bytes: u64,
    pub acknowledgements: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Branch {
    pub role: Option<String>,
    /// The number of the transaction that has the acknowledgements.
    pub number: u64,
    pub state: BranchState,
    /// The time at which the branch began, was prepared or has ended, in ms since 1970.
    pub since_ms: u64,
    pub members: Vec<Member>,
    /// Number of the parts of the sends.
    pub parts: usize,
    pub size: BranchSize,
    /// The number of the latest transaction that writes the sends.
    pub attempt: Option<u64>,
}

impl Branch {
    pub(super) fn new(role: Option<String>, number: u64, now_ms: u64) -> Branch {
        Branch {
            role,
            number,
            state: BranchState::Active,
            since_ms: now_ms,
            members: Vec::new(),
            parts: 0,
            size: BranchSize::default(),
            attempt: None,
        }
    }

    /// Returns whether the branch is sealed, and all its members have stored their work.
    pub fn is_complete(&self) -> bool {
        self.state == BranchState::Sealed && self.members.iter().all(|member| member.has_stored)
    }

    pub(super) fn is_recoverable(&self) -> bool {
        matches!(self.state, BranchState::Prepared | BranchState::Ended { is_heuristic: true, .. })
    }
}

/// One part of a member's sends.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sends {
    pub connection: u64,
    pub index: u32,
    pub text: String,
    /// The size of the member's work, if this is its last part. Its acknowledgements must be durable by then.
    pub total: Option<BranchSize>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Step {
    /// Adds a member, and begins the branch if it is unknown.
    Join(Member),
    Store(Sends),
    /// Seals the branch. With `prepares`, it also prepares a branch that is complete.
    Seal {
        prepares: bool,
    },
    /// Begins the transaction that writes the sends, if there are any, and aborts the previous one.
    Attempt {
        is_one_phase: bool,
    },
    /// Commits the branch, if it has no sends or this attempt is still open.
    Commit {
        attempt: Option<u64>,
        is_heuristic: bool,
    },
    RollBack {
        is_heuristic: bool,
    },
    /// Rolls the branch back unless it is prepared, and remembers that even if it was unknown.
    Abandon,
    Forget,
    /// Changes nothing. The result may be out of date.
    Peek,
}
