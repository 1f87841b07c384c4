//! A Pulsar reader, which has no durable subscription and continues after the last entry that it received.

use std::time::Duration;

use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{self, MessageIdData};
use magnetar_test_history::Position;

use super::{Connection, Partition, unexpected};
use crate::clients::{Context, Retry};
use crate::dice::{Dice, LATENCY_FACTOR_MAX};
use crate::plan::{StepId, TopicId};
use crate::world::within;

/// The silence after which a reader on a healthy cluster has reached the end of its partition, in addition to the slowest
/// sync. That sync can delay the marker that makes committed messages visible.
const END_SILENCE: Duration = Duration::from_secs(8);

/// Returns when the reader has reached the end of the partition after all messages were stored.
pub(crate) async fn read(
    context: &Context,
    dice: &Dice,
    step: StepId,
    topic: TopicId,
    partition: u32,
    compacted: bool,
) {
    let partition = Partition::of(&context.plan.topics[topic], partition);
    let mut reader = Reader { context, dice, step, partition, compacted, last: None };
    while let Err(retry) = reader.run_connection().await {
        retry.back_off(dice).await;
    }
}

struct Reader<'a> {
    context: &'a Context,
    dice: &'a Dice,
    step: StepId,
    partition: Partition,
    compacted: bool,
    /// The ledger and entry that the reader received last.
    last: Option<(u64, u64)>,
}

impl Reader<'_> {
    async fn run_connection(&mut self) -> Result<(), Retry> {
        let context = self.context;
        let session = context.history.session(self.step, self.partition.index);
        let mut connection = Connection::to_owner(context, &self.partition.name).await?;
        let (ledger_id, entry_id) = self.last.unwrap_or((u64::MAX, u64::MAX));
        let subscribe = api::CommandSubscribe {
            topic: self.partition.name.clone(),
            subscription: format!("reader-{}", session.id),
            durable: Some(false),
            start_message_id: Some(MessageIdData { ledger_id, entry_id, ..Default::default() }),
            read_compacted: Some(self.compacted),
            ..Default::default()
        };
        connection.subscribe(subscribe).await?;
        connection.send(api::CommandGetLastMessageId::default());
        connection.send(api::CommandFlow { consumer_id: 0, message_permits: self.dice.pick(&[1, 1_000]) });
        loop {
            let is_draining = context.is_draining();
            let silence = END_SILENCE + context.plan.cluster.sync_latency * LATENCY_FACTOR_MAX;
            let frame = match within(silence, connection.receive()).await {
                Some(frame) => frame?,
                None if is_draining => return Ok(()),
                None => continue,
            };
            let command = match frame.command {
                Command::Message(command) => command,
                Command::GetLastMessageIdResponse(_) => continue,
                other => return Err(unexpected(&other)),
            };
            let messages = super::parse_entry(context, &command, frame.payload.as_ref())?.messages;
            connection.send(api::CommandFlow { consumer_id: 0, message_permits: messages.len() as u32 });
            let ledger = command.message_id.ledger_id;
            let entry = command.message_id.entry_id;
            for (message, index) in messages.into_iter().zip(0..) {
                let position = Position::Entry { ledger, entry, index };
                if let Some(message) = message {
                    context.history.read(session, message, position);
                }
            }
            self.last = Some((ledger, entry));
            if context.is_turbulent() && self.dice.percent(2) {
                return Err(Retry("the reader restarts".into()));
            }
        }
    }
}
