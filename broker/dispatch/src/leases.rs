//! Gives a subscription access to the leases and the attempts that its dispatcher keeps.

use magnetar_proto_base::ids::Position;

use super::{Attempts, ConsumerId, Dispatcher, Pool};

/// The operations of a [`Dispatcher`] that are not part of the released interface.
pub trait Leases {
    /// Passes the turn of a Shared subscription on, so that messages that arrive one by one go to different consumers.
    fn end_turn(&mut self);

    fn attempts(&self) -> &Attempts;

    fn attempts_mut(&mut self) -> &mut Attempts;

    /// Returns the consumers and leases of a queue's subscription.
    fn pool(&self) -> &Pool;

    fn pool_mut(&mut self) -> &mut Pool;

    /// Returns the consumer that has received the entry, if the entry was dispatched and is not acknowledged.
    fn holder(&self, position: Position) -> Option<ConsumerId>;
}

impl Leases for Dispatcher {
    fn end_turn(&mut self) {
        if let Self::Shared(shared) = self {
            shared.end_turn();
        }
    }

    fn attempts(&self) -> &Attempts {
        match self {
            Dispatcher::SingleActive(d) => &d.attempts,
            Dispatcher::Shared(d) => &d.pool.attempts,
            Dispatcher::KeyShared(d) => &d.pool.attempts,
        }
    }

    fn attempts_mut(&mut self) -> &mut Attempts {
        match self {
            Dispatcher::SingleActive(d) => &mut d.attempts,
            Dispatcher::Shared(d) => &mut d.pool.attempts,
            Dispatcher::KeyShared(d) => &mut d.pool.attempts,
        }
    }

    fn pool(&self) -> &Pool {
        let Dispatcher::Shared(shared) = self else { panic!("the subscription of a queue must be Shared") };
        &shared.pool
    }

    fn pool_mut(&mut self) -> &mut Pool {
        let Dispatcher::Shared(shared) = self else { panic!("the subscription of a queue must be Shared") };
        &mut shared.pool
    }

    fn holder(&self, position: Position) -> Option<ConsumerId> {
        match self {
            Dispatcher::SingleActive(d) => d.active(),
            Dispatcher::Shared(d) => d.pool.pending.get(position).map(|held| held.consumer),
            Dispatcher::KeyShared(d) => d.pool.pending.get(position).map(|held| held.consumer),
        }
    }
}
