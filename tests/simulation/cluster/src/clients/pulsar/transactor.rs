//! A Pulsar client that writes to several partitions in each transaction.

use futures::future::join_all;

use super::producer::Producer;
use super::transaction::Coordinator;
use crate::clients::Context;
use crate::clients::transactions::{Ending, dawdle};
use crate::dice::Dice;
use crate::plan::{ProducerClient, StepId, TransactorPlan};

/// Returns when all messages are sent, and a transaction has committed on the healed cluster.
pub(crate) async fn run(context: &Context, dice: &Dice, step: StepId, plan: &TransactorPlan) {
    let mut coordinator = Coordinator::new(context, dice);
    let mut producers = Vec::from_iter(plan.producers_of(step).map(|(id, producer)| match producer.client {
        ProducerClient::Pulsar(client) => Producer::new(context, dice, id, producer, client),
        _ => unreachable!("the producers of a transaction use its protocol"),
    }));
    loop {
        let mut is_committed = false;
        while !is_committed || !producers.iter_mut().all(|producer| producer.application().is_finished()) {
            let open = coordinator.begin(plan.transactions).await;
            let mut is_written = true;
            for _ in 0..dice.between(1..=2) {
                let writes = Vec::from_iter(producers.iter_mut().map(|producer| producer.write_in(open)));
                is_written &= !join_all(writes).await.contains(&false);
                dawdle(context, dice).await;
            }
            let ending = if is_written { plan.transactions.ending(context, dice) } else { Ending::Abort };
            is_committed = coordinator.end(open, ending).await;
        }
        let rounds = Vec::from_iter(producers.iter_mut().map(|producer| producer.rest()));
        if join_all(rounds).await.contains(&false) {
            return;
        }
    }
}
