//! A Kafka producer that retries every batch until it is stored.

use std::collections::VecDeque;

use kacrab_protocol::generated::init_producer_id_request::InitProducerIdRequestData;
use kacrab_protocol::generated::init_producer_id_response::InitProducerIdResponseData;
use kacrab_protocol::generated::produce_request::{
    PartitionProduceData, ProduceRequestData, TopicProduceData,
};
use kacrab_protocol::generated::produce_response::ProduceResponseData;
use magnetar_proto_kafka::batch::Sequence;
use magnetar_proto_kafka::{Api, Code, text};
use magnetar_test_history::{Event, Position};

use super::{Connection, only, records, succeeded};
use crate::clients::application::{Application, Turn};
use crate::clients::{Context, REQUEST_TIMEOUT, Retry};
use crate::content::Content;
use crate::dice::Dice;
use crate::plan::{ProducerPlan, StepId};
use crate::world::{now, sleep, sleep_until};

/// Kafka's default for `max.in.flight.requests.per.connection`.
const IN_FLIGHT_MAX: usize = 5;

/// Returns when all of the producer's messages are stored.
pub(crate) async fn produce(
    context: &Context,
    dice: &Dice,
    step: StepId,
    plan: &ProducerPlan,
    is_idempotent: bool,
    is_compressed: bool,
) {
    let mut producer = Producer {
        context,
        dice,
        plan,
        application: Application::new(context, dice, step, plan),
        is_idempotent,
        is_compressed,
        keeps_connection: is_idempotent && dice.percent(50) && !context.plan.refuses_for_good(plan.topic),
        identity: None,
        pending: VecDeque::new(),
    };
    loop {
        while let Err(retry) = producer.run_connection().await {
            producer.application.back_off(retry).await;
        }
        if !producer.application.next_round().await {
            return;
        }
    }
}

struct Producer<'a> {
    context: &'a Context,
    dice: &'a Dice,
    plan: &'a ProducerPlan,
    application: Application<'a>,
    is_idempotent: bool,
    is_compressed: bool,
    /// Whether the producer retries as librdkafka does. It then stays connected after an error, sends five batches from
    /// the start, and takes a failed batch for delivered if a later one is stored. It treats every error as retriable.
    keeps_connection: bool,
    identity: Option<Identity>,
    pending: VecDeque<Batch>,
}

struct Identity {
    producer_id: i64,
    epoch: i16,
    /// The number of the message that has sequence 0.
    first_number: u64,
}

struct Batch {
    contents: Vec<Content>,
    unix_ms: i64,
}

impl Producer<'_> {
    async fn run_connection(&mut self) -> Result<(), Retry> {
        let topic = self.context.plan.topics[self.plan.topic].path();
        let mut connection =
            Connection::to_leader(self.context, self.plan.topic, self.plan.partition).await?;
        if self.is_idempotent && self.identity.is_none() {
            self.identity = Some(self.init_producer_id(&mut connection).await?);
        }
        // Java's client sends a first batch alone, because a partition accepts any first sequence.
        let mut window = if self.keeps_connection { IN_FLIGHT_MAX } else { 1 };
        let mut in_flight = 0;
        // The batches that have failed since the last resend are the oldest pending ones.
        let mut failed = 0;
        let mut last_progress = now();
        while !(self.application.is_finished() && self.pending.is_empty()) {
            if in_flight == 0 {
                last_progress = now();
            }
            while failed == 0 && in_flight < self.pending.len().min(window) {
                let request = self.request(&topic, &self.pending[in_flight]);
                connection.send(Api::Produce, &request, ProduceRequestData::write);
                in_flight += 1;
            }
            tokio::select! {
                response = connection.receive(Api::Produce, ProduceResponseData::read) => {
                    let response = response?;
                    in_flight -= 1;
                    match self.handle_response(response, failed) {
                        Ok(()) => failed = 0,
                        Err(_) if self.keeps_connection && self.identity.is_some() => failed += 1,
                        Err(retry) => return Err(retry),
                    }
                    if failed > 0 && in_flight == 0 {
                        self.check_leader(&connection.0.stream.peer).await?;
                        failed = 0;
                    }
                    window = IN_FLIGHT_MAX;
                    last_progress = now();
                }
                turn = self.application.next_turn() => match turn {
                    Turn::Burst => self.burst(),
                    Turn::Mishap => return Err(Retry("the producer has a mishap".into())),
                },
                () = sleep_until(last_progress + REQUEST_TIMEOUT), if in_flight > 0 => {
                    return Err(Retry("no response arrived".into()));
                }
            }
        }
        Ok(())
    }

    /// Waits before a retry, and fails if the partition has another leader by then.
    async fn check_leader(&self, address: &str) -> Result<(), Retry> {
        sleep(self.dice.millis(10..=500)).await;
        let leader = Connection::to_leader(self.context, self.plan.topic, self.plan.partition).await?;
        if leader.0.stream.peer != address {
            return Err(Retry("the partition has moved".into()));
        }
        Ok(())
    }

    async fn init_producer_id(&self, connection: &mut Connection) -> Result<Identity, Retry> {
        let request = InitProducerIdRequestData { transactional_id: None, ..Default::default() };
        let write = InitProducerIdRequestData::write;
        let read = InitProducerIdResponseData::read;
        let response = connection.request(Api::InitProducerId, &request, write, read).await?;
        succeeded(response.error_code)?;
        let first_number =
            self.pending.front().map_or(self.application.created, |batch| batch.contents[0].message.number);
        Ok(Identity { producer_id: response.producer_id, epoch: response.producer_epoch, first_number })
    }

    fn burst(&mut self) {
        for keys in self.application.burst().chunks(1 + self.dice.index(5)) {
            let contents = keys.iter().map(|key| self.application.create(key, true, None)).collect();
            self.pending
                .push_back(Batch { contents, unix_ms: self.context.cluster.clients.unix_ms() as i64 });
        }
    }

    fn request(&self, topic: &str, batch: &Batch) -> ProduceRequestData {
        let sequence = self.identity.as_ref().map(|identity| Sequence {
            producer_id: identity.producer_id,
            epoch: identity.epoch,
            first: (batch.contents[0].message.number - identity.first_number) as i32,
        });
        let partition = PartitionProduceData {
            index: self.plan.partition as i32,
            records: Some(records::build(&batch.contents, batch.unix_ms, self.is_compressed, sequence)),
            ..Default::default()
        };
        let topic =
            TopicProduceData { name: text(topic), partition_data: vec![partition], ..Default::default() };
        ProduceRequestData {
            transactional_id: None,
            acks: -1,
            timeout_ms: 20_000,
            topic_data: vec![topic],
            ..Default::default()
        }
    }

    /// Handles the response to the batch that follows the `failed` oldest ones.
    fn handle_response(&mut self, response: ProduceResponseData, failed: usize) -> Result<(), Retry> {
        let partition = only(only(response.responses)?.partition_responses)?;
        // Java's client also continues with a new identity. The checks report any loss or duplicate that follows.
        if [Code::OutOfOrderSequenceNumber, Code::UnknownProducerId]
            .map(|code| code.code())
            .contains(&partition.error_code)
        {
            let note = format!("producer {} got error code {}", self.application.step, partition.error_code);
            self.context.history.note(note);
            self.identity = None;
        }
        succeeded(partition.error_code)?;
        for Content { message, .. } in self.pending.drain(..failed).flat_map(|batch| batch.contents) {
            self.context.history.record(Event::Stored {
                message,
                partition: self.plan.partition,
                position: None,
            });
        }
        let batch = self.pending.pop_front().ok_or_else(|| Retry("a response has no request".into()))?;
        for (Content { message, .. }, offset) in batch.contents.into_iter().zip(partition.base_offset..) {
            let position = Some(Position::Offset(offset));
            self.context.history.record(Event::Stored { message, partition: self.plan.partition, position });
        }
        Ok(())
    }
}
