//! Decides whether this broker can do its job, and makes it step aside if another one can do it better.
//!
//! Placement, balancing, leadership, the readiness check and the cluster's status all use the result. A broker steps aside
//! only on evidence that another one does not share its fault, so a fault of the whole cluster moves nothing. This module
//! must never depend on a protocol: a listener is only a name here.

mod checks;
mod confirmation;
mod judge;
mod monitor;
mod needs;
mod roster;
mod status;
#[cfg(test)]
mod tests;
mod view;
mod witnesses;

use std::collections::BTreeSet;
use std::sync::Arc;

pub use crate::balance::{Condition, Lack, Rank, Ranking, Stance};
use magnetar_broker_topic::Validity;
use magnetar_common::pools::PoolName;
pub use monitor::start;
use parking_lot::Mutex;
pub use status::{Finding, Report};
use tokio::sync::watch;
pub use view::View;

/// This broker's own fitness. A standalone broker is always fit.
pub struct Fitness {
    pub view: View,
    stance: watch::Sender<Stance>,
    /// The listeners that a client has used since the broker started.
    used_listeners: Mutex<BTreeSet<&'static str>>,
    bookie_pools: Mutex<BTreeSet<PoolName>>,
}

impl Fitness {
    /// `policies` is the validity that the topics check.
    pub(crate) fn new(policies: Arc<Validity>) -> Self {
        Fitness {
            view: View::new(policies),
            stance: watch::Sender::default(),
            used_listeners: Mutex::default(),
            bookie_pools: Mutex::new(BTreeSet::from([PoolName::default()])),
        }
    }

    pub fn stance(&self) -> Stance {
        *self.stance.borrow()
    }

    /// Returns the pools of bookies that this broker's work needs. There is at least one.
    pub fn bookie_pools(&self) -> BTreeSet<PoolName> {
        self.bookie_pools.lock().clone()
    }

    pub fn is_used(&self, protocol: &str) -> bool {
        self.used_listeners.lock().contains(protocol)
    }

    /// Records that a client speaks this protocol here, so that every broker with topics needs its listener.
    pub fn note_use(&self, protocol: &'static str) {
        self.used_listeners.lock().insert(protocol);
    }
}
