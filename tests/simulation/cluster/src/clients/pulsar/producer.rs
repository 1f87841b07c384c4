//! A Pulsar producer that resends every entry until it has a receipt.

use std::collections::VecDeque;

use bytes::BytesMut;
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{
    CommandCloseProducer, CommandProducer, CommandSendReceipt, ProducerAccessMode, ServerError,
};
use magnetar_test_history::{Event, Position, Rule};

use super::entries::{EntryBuilder, Outgoing};
use super::segments::LayoutSession;
use super::transaction::Open;
use super::{Connection, Partition, unexpected};
use crate::clients::application::{Application, Turn};
use crate::clients::{Context, REQUEST_TIMEOUT, Retry, in_time};
use crate::dice::Dice;
use crate::plan::{Batching, ProducerPlan, PulsarProducer, Recovery, StepId};
use crate::world::{now, sleep_until};

pub(crate) fn producer_name(step: StepId) -> String {
    format!("producer-{step}")
}

/// Returns when all of the producer's messages are stored.
pub(crate) async fn produce(
    context: &Context,
    dice: &Dice,
    step: StepId,
    plan: &ProducerPlan,
    client: PulsarProducer,
) {
    let mut producer = Producer::new(context, dice, step, plan, client);
    loop {
        while let Err(retry) = producer.run_connection().await {
            producer.builder.application.back_off(retry).await;
        }
        if !producer.builder.application.next_round().await {
            return;
        }
    }
}

pub(super) struct Producer<'a> {
    context: &'a Context,
    dice: &'a Dice,
    plan: &'a ProducerPlan,
    builder: EntryBuilder<'a>,
    pending: VecDeque<Outgoing>,
    /// The number of the first message after the last one that has a receipt.
    confirmed: u64,
    /// The number of earlier attempts to connect.
    epoch: u64,
    /// Whether the application has restarted since the last connection.
    has_restarted: bool,
    /// The connection and the partition that a transactional producer keeps between its bursts.
    link: Option<(Connection, u32)>,
}

impl<'a> Producer<'a> {
    pub(super) fn new(
        context: &'a Context,
        dice: &'a Dice,
        step: StepId,
        plan: &'a ProducerPlan,
        client: PulsarProducer,
    ) -> Self {
        let is_replicator = client.batching == Batching::Replicator;
        let builder = EntryBuilder {
            context,
            dice,
            application: Application::new(context, dice, step, plan),
            producer_name: if is_replicator {
                format!("pulsar.repl.cluster-{step}")
            } else {
                producer_name(step)
            },
            client,
            next_sequence_id: 0,
            sent: Vec::new(),
            transaction: None,
        };
        Self {
            context,
            dice,
            plan,
            builder,
            pending: VecDeque::new(),
            confirmed: 0,
            epoch: 0,
            has_restarted: false,
            link: None,
        }
    }

    pub(super) fn application(&mut self) -> &mut Application<'a> {
        &mut self.builder.application
    }

    /// Disconnects until the next round of messages is due. Returns false after the last one.
    pub(super) async fn rest(&mut self) -> bool {
        self.link = None;
        self.application().next_round().await
    }

    /// Sends one burst as part of a transaction. Returns false if the broker has refused a message.
    pub(super) async fn write_in(&mut self, open: Open) -> bool {
        self.builder.transaction = Some(open);
        self.application().transaction = Some(open.in_history);
        self.pending = self.builder.burst().into();
        if let Some((connection, _)) = &mut self.link {
            for entry in &self.pending {
                connection.send_entry(entry.command.clone(), &entry.bytes);
            }
        }
        loop {
            match self.await_receipts().await {
                Ok(is_written) => return is_written,
                Err(retry) => retry.back_off(self.dice).await,
            }
        }
    }

    async fn await_receipts(&mut self) -> Result<bool, Retry> {
        let (mut connection, partition) = match self.link.take() {
            Some(link) => link,
            None => {
                let (partition, _) = self.find_partition().await?;
                (self.connect(&partition).await?, partition.index)
            }
        };
        while !self.pending.is_empty() {
            match in_time(connection.receive()).await?.command {
                Command::SendReceipt(_) if self.application().take_mishap() => {
                    return Err(Retry("the producer has a mishap".into()));
                }
                Command::SendReceipt(receipt) => self.handle_receipt(&receipt, partition)?,
                Command::SendError(refused) if refused.error() == ServerError::NotAllowedError => {
                    return Ok(false);
                }
                other => return Err(unexpected(&other)),
            }
        }
        self.link = Some((connection, partition));
        Ok(true)
    }

    /// Returns the partition to write to, and the session that reports its sealing if it is a segment.
    async fn find_partition(&mut self) -> Result<(Partition, Option<LayoutSession>), Retry> {
        let topic = &self.context.plan.topics[self.plan.topic];
        if !topic.has_segments() {
            return Ok((Partition::of(topic, self.plan.partition), None));
        }
        let layouts = LayoutSession::open(self.context, topic).await?;
        Ok((layouts.active_segment(self.plan.partition)?, Some(layouts)))
    }

    async fn run_connection(&mut self) -> Result<(), Retry> {
        let (partition, mut layouts) = self.find_partition().await?;
        let mut connection = self.connect(&partition).await?;
        let mut last_progress = now();
        while !(self.builder.application.is_finished() && self.pending.is_empty()) {
            tokio::select! {
                frame = connection.receive() => match frame?.command {
                    Command::SendReceipt(receipt) => {
                        self.handle_receipt(&receipt, partition.index)?;
                        last_progress = now();
                    }
                    other => return Err(unexpected(&other)),
                },
                turn = self.builder.application.next_turn() => {
                    if self.pending.is_empty() {
                        last_progress = now();
                    }
                    self.take_turn(turn, &mut connection)?;
                }
                Some(retry) = async { Some(layouts.as_mut()?.sealing(partition.index).await) } => return Err(retry),
                () = sleep_until(last_progress + REQUEST_TIMEOUT), if !self.pending.is_empty() => {
                    return Err(Retry("no receipt arrived".into()));
                }
            }
        }
        connection.request(CommandCloseProducer::default()).await.map(drop)
    }

    /// Creates the producer on the partition's owner, and sends what is pending.
    async fn connect(&mut self, partition: &Partition) -> Result<Connection, Retry> {
        let client = self.builder.client;
        let version =
            if client.batching == Batching::Go { "Pulsar Go 0.17.0" } else { super::CLIENT_VERSION };
        let mut connection = Connection::to_owner_as(self.context, &partition.name, version).await?;
        let mode =
            if client.is_exclusive { ProducerAccessMode::Exclusive } else { ProducerAccessMode::Shared };
        let create = CommandProducer {
            topic: partition.name.clone(),
            producer_name: Some(self.builder.producer_name.clone()),
            producer_access_mode: Some(mode.into()),
            epoch: Some(self.epoch),
            ..Default::default()
        };
        self.epoch += 1;
        let created = match connection.request(create).await? {
            Command::ProducerSuccess(created) => created,
            other => return Err(unexpected(&other)),
        };
        if std::mem::take(&mut self.has_restarted) {
            if client.recovery == Recovery::Replay {
                let checkpoint = self.confirmed.saturating_sub(self.dice.between(0..=8));
                self.pending = self.builder.replay(checkpoint).into();
            } else {
                self.builder.next_sequence_id = (created.last_sequence_id() + 1) as u64;
                self.pending.clear();
            }
        }
        for entry in &self.pending {
            connection.send_entry(entry.command.clone(), &entry.bytes);
        }
        Ok(connection)
    }

    fn take_turn(&mut self, turn: Turn, connection: &mut Connection) -> Result<(), Retry> {
        if let Turn::Mishap = turn {
            if self.builder.client.recovery != Recovery::Resend {
                self.has_restarted = true;
                self.epoch = 0;
            }
            return Err(Retry("the producer has a mishap".into()));
        }
        let is_faulty = self.context.is_turbulent() && self.dice.percent(self.plan.mishap_percent);
        for entry in self.builder.burst() {
            let mut bytes = BytesMut::from(&entry.bytes[..]);
            // The broker refuses an entry that was damaged on its way, and the client resends its intact copy.
            if is_faulty && self.dice.percent(20) {
                *bytes.last_mut().expect("an entry is not empty") ^= 1;
            }
            connection.send_entry(entry.command.clone(), &bytes);
            self.pending.push_back(entry);
        }
        // A connection can end in the middle of a burst.
        if self.builder.application.expects_mishap() && self.dice.percent(50) {
            let output = &mut connection.socket.output;
            output.truncate(self.dice.index(output.len()));
        }
        Ok(())
    }

    fn handle_receipt(&mut self, receipt: &CommandSendReceipt, partition: u32) -> Result<(), Retry> {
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
            // A replayed message keeps its first receipt.
            if message.number >= self.confirmed {
                self.confirmed = message.number + 1;
                let position =
                    id.map(|id| Position::Entry { ledger: id.ledger_id, entry: id.entry_id, index });
                history.record(Event::Stored { message, partition, position });
            }
        }
        Ok(())
    }
}
