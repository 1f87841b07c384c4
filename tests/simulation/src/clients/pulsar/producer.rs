//! A Pulsar producer that resends every entry until it has a receipt.

use std::collections::VecDeque;

use magnetar_proto::pulsar::Command;
use magnetar_proto::pulsar::api::{CommandProducer, CommandSendReceipt, CompressionType};

use super::entries::{EntryBuilder, Outgoing};
use super::{Connection, unexpected};
use crate::clients::{Application, Context, REQUEST_TIMEOUT, Retry};
use crate::dice::Dice;
use crate::history::{Event, Position, Rule};
use crate::plan::{Batching, ProducerPlan, StepId};
use crate::world::{now, sleep_until};

/// Returns when all of the producer's messages are stored.
pub(crate) async fn produce(
    context: &Context,
    dice: &Dice,
    step: StepId,
    plan: &ProducerPlan,
    batching: Batching,
    compression: CompressionType,
) {
    let builder = EntryBuilder {
        context,
        dice,
        application: Application::new(context, step, plan),
        producer_name: format!("producer-{step}"),
        batching,
        compression,
        next_sequence_id: 0,
    };
    let topic = context.plan.topics[plan.topic].pulsar_name(plan.partition);
    let mut producer = Producer { context, topic, builder, pending: VecDeque::new(), epoch: 0 };
    while let Err(retry) = producer.run_connection().await {
        retry.back_off(dice).await;
        producer.epoch += 1;
    }
}

struct Producer<'a> {
    context: &'a Context,
    topic: String,
    builder: EntryBuilder<'a>,
    pending: VecDeque<Outgoing>,
    /// The number of earlier attempts to connect.
    epoch: u64,
}

impl Producer<'_> {
    async fn run_connection(&mut self) -> Result<(), Retry> {
        let mut connection = Connection::to_owner(self.context, &self.topic).await?;
        let create = CommandProducer {
            topic: self.topic.clone(),
            producer_name: Some(self.builder.producer_name.clone()),
            epoch: Some(self.epoch),
            ..Default::default()
        };
        match connection.request(create).await? {
            Command::ProducerSuccess(_) => {}
            other => return Err(unexpected(&other)),
        }
        for entry in &self.pending {
            connection.send_entry(entry.command.clone(), &entry.bytes);
        }
        let mut last_progress = now();
        while !(self.builder.application.is_finished() && self.pending.is_empty()) {
            let application = &self.builder.application;
            tokio::select! {
                frame = connection.receive() => match frame?.command {
                    Command::SendReceipt(receipt) => {
                        self.handle_receipt(&receipt)?;
                        last_progress = now();
                    }
                    other => return Err(unexpected(&other)),
                },
                () = sleep_until(application.next_burst), if !application.is_finished() => {
                    if self.pending.is_empty() {
                        last_progress = now();
                    }
                    for entry in self.builder.burst() {
                        connection.send_entry(entry.command.clone(), &entry.bytes);
                        self.pending.push_back(entry);
                    }
                }
                () = sleep_until(last_progress + REQUEST_TIMEOUT), if !self.pending.is_empty() => {
                    return Err(Retry("no receipt arrived".into()));
                }
            }
        }
        Ok(())
    }

    fn handle_receipt(&mut self, receipt: &CommandSendReceipt) -> Result<(), Retry> {
        let history = &self.context.history;
        let Some(entry) = self.pending.pop_front_if(|entry| entry.command.sequence_id == receipt.sequence_id)
        else {
            let oldest = self.pending.front().map(|entry| &entry.messages);
            history.wrong(
                Rule::ProtocolIsFollowed,
                format!("{receipt:?} is not for the oldest entry {oldest:?}"),
            );
            return Err(Retry("a receipt arrived out of order".into()));
        };
        let id = receipt.message_id.as_ref().filter(|id| id.ledger_id != u64::MAX);
        for (message, index) in entry.messages.into_iter().zip(0..) {
            let position = id.map(|id| Position::Entry { ledger: id.ledger_id, entry: id.entry_id, index });
            history.record(Event::Stored { message, position });
        }
        Ok(())
    }
}
