//! Runs a broker's periodic background work.
//!
//! A job does one round at a time. The runner owns the rest: the intervals, the role of the leader, and the shutdown. A round
//! reports its own failures, and the next round retries. A job keeps any part that it needs beyond the [`Node`] in a field.

use std::sync::Arc;
use std::time::Duration;

use crate::node::Node;

pub use magnetar_broker_metadata::cancellation::{spawn_until, within};
use magnetar_common::shutdown::Signal;

/// The brokers that run a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// A job about topics skips those that its broker does not own.
    EveryBroker,
    /// A standalone broker counts as the leader.
    Leader,
}

pub trait Job: Send + 'static {
    const SCOPE: Scope = Scope::EveryBroker;
    /// Whether the first round begins without a delay.
    const STARTS_AT_ONCE: bool = false;
    /// Whether a shutdown lets the current round finish. It is otherwise cancelled.
    const FINISHES_ROUND: bool = false;

    /// Returns the delay before the next round.
    fn interval(&mut self, node: &Node) -> Duration;

    fn round(&mut self, node: &Arc<Node>) -> impl Future<Output = ()> + Send;

    /// Takes the place of a round while another broker is the leader.
    fn stand_by(&mut self, _service: &Node) {}
}

/// Runs a job in a task of its own, until `stop` is triggered.
pub fn spawn<J: Job>(node: &Arc<Node>, stop: &Signal, mut job: J) {
    let node = Arc::clone(node);
    let stop = stop.clone();
    tokio::spawn(async move {
        let mut waits = !J::STARTS_AT_ONCE;
        loop {
            if waits && within(&node.clock, job.interval(&node), stop.triggered()).await.is_some() {
                return;
            }
            waits = true;
            if J::SCOPE == Scope::Leader && !node.is_leader() {
                job.stand_by(&node);
                continue;
            }
            tokio::select! {
                biased;
                () = stop.triggered(), if !J::FINISHES_ROUND => return,
                () = job.round(&node) => {}
            }
        }
    });
}
