//! Gives a subscription access to the leases and the attempts that its dispatcher keeps.

use magnetar_proto_base::ids::Position;

use super::{Attempts, ConsumerId, Dispatcher, Pool};

impl Dispatcher {
    /// Passes the turn of a Shared subscription on, so that messages that arrive one by one go to different consumers.
    pub fn end_turn(&mut self) {
        if let Self::Shared(shared) = self {
            shared.end_turn();
        }
    }

    pub fn attempts(&self) -> &Attempts {
        match self {
            Dispatcher::SingleActive(d) => &d.attempts,
            Dispatcher::Shared(d) => &d.pool.attempts,
            Dispatcher::KeyShared(d) => &d.pool.attempts,
        }
    }

    pub fn attempts_mut(&mut self) -> &mut Attempts {
        match self {
            Dispatcher::SingleActive(d) => &mut d.attempts,
            Dispatcher::Shared(d) => &mut d.pool.attempts,
            Dispatcher::KeyShared(d) => &mut d.pool.attempts,
        }
    }

    /// Returns the consumers and leases of a queue's subscription.
    pub fn pool(&self) -> &Pool {
        let Dispatcher::Shared(shared) = self else { panic!("the subscription of a queue must be Shared") };
        &shared.pool
    }

    pub fn pool_mut(&mut self) -> &mut Pool {
        let Dispatcher::Shared(shared) = self else { panic!("the subscription of a queue must be Shared") };
        &mut shared.pool
    }

    /// Returns the consumer that has received the entry, if the entry was dispatched and is not acknowledged.
    pub fn holder(&self, position: Position) -> Option<ConsumerId> {
        match self {
            Dispatcher::SingleActive(d) => d.active(),
            Dispatcher::Shared(d) => d.pool.pending.get(position).map(|held| held.consumer),
            Dispatcher::KeyShared(d) => d.pool.pending.get(position).map(|held| held.consumer),
        }
    }
}
