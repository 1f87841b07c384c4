//! A Kafka producer that retries every batch until it is stored.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};
use kacrab_protocol::generated::init_producer_id_request::InitProducerIdRequestData;
use kacrab_protocol::generated::init_producer_id_response::InitProducerIdResponseData;
use kacrab_protocol::generated::produce_request::{
    PartitionProduceData, ProduceRequestData, TopicProduceData,
};
use kacrab_protocol::generated::produce_response::ProduceResponseData;
use magnetar_proto::kafka::record::Record;
use magnetar_proto::kafka::{Api, Code, batch, text};
use magnetar_proto_base::checksum::crc32c;

use super::{Connection, only, succeeded};
use crate::clients::{Application, Context, REQUEST_TIMEOUT, Retry};
use crate::dice::Dice;
use crate::history::{Event, Message, Position};
use crate::plan::{ProducerPlan, StepId};
use crate::world::{now, sleep_until};

/// Kafka's default for `max.in.flight.requests.per.connection`.
const IN_FLIGHT_MAX: usize = 5;
/// The offsets of fields in a record batch.
const CHECKSUM_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;
const PRODUCER_ID_AT: usize = 43;

/// Returns when all of the producer's messages are stored.
pub(crate) async fn produce(
    context: &Context,
    dice: &Dice,
    step: StepId,
    plan: &ProducerPlan,
    is_idempotent: bool,
) {
    let mut producer = Producer {
        context,
        dice,
        plan,
        application: Application::new(context, step, plan),
        is_idempotent,
        identity: None,
        pending: VecDeque::new(),
    };
    while let Err(retry) = producer.run_connection().await {
        retry.back_off(dice).await;
    }
}

struct Producer<'a> {
    context: &'a Context,
    dice: &'a Dice,
    plan: &'a ProducerPlan,
    application: Application,
    is_idempotent: bool,
    identity: Option<Identity>,
    pending: VecDeque<Batch>,
}

struct Identity {
    producer_id: i64,
    epoch: i16,
    /// The number of the message that has sequence 0.
    first_number: u32,
}

struct Batch {
    messages: Vec<Message>,
    /// The encoded batch, without a producer id.
    bytes: Bytes,
}

impl Producer<'_> {
    async fn run_connection(&mut self) -> Result<(), Retry> {
        let topic = self.context.plan.topics[self.plan.topic].path();
        let mut connection = Connection::to_leader(self.context, &topic, self.plan.partition).await?;
        if self.is_idempotent && self.identity.is_none() {
            self.identity = Some(self.init_producer_id(&mut connection).await?);
        }
        // A partition accepts any first sequence, so later batches must not overtake the first one.
        let mut window = 1;
        let mut in_flight = 0;
        let mut last_progress = now();
        while !(self.application.is_finished() && self.pending.is_empty()) {
            if in_flight == 0 {
                last_progress = now();
            }
            while in_flight < self.pending.len().min(window) {
                let request = self.request(&topic, &self.pending[in_flight]);
                connection.send(Api::Produce, &request, ProduceRequestData::write);
                in_flight += 1;
            }
            tokio::select! {
                response = connection.receive(Api::Produce, ProduceResponseData::read) => {
                    self.handle_response(response?)?;
                    window = IN_FLIGHT_MAX;
                    in_flight -= 1;
                    last_progress = now();
                }
                () = sleep_until(self.application.next_burst), if !self.application.is_finished() => self.burst(),
                () = sleep_until(last_progress + REQUEST_TIMEOUT), if in_flight > 0 => {
                    return Err(Retry("no response arrived".into()));
                }
            }
        }
        Ok(())
    }

    async fn init_producer_id(&self, connection: &mut Connection) -> Result<Identity, Retry> {
        let request = InitProducerIdRequestData { transactional_id: None, ..Default::default() };
        let (write, read) = (InitProducerIdRequestData::write, InitProducerIdResponseData::read);
        let response = connection.request(Api::InitProducerId, &request, write, read).await?;
        succeeded(response.error_code)?;
        let first_number =
            self.pending.front().map_or(self.application.created, |batch| batch.messages[0].number);
        Ok(Identity { producer_id: response.producer_id, epoch: response.producer_epoch, first_number })
    }

    fn burst(&mut self) {
        for keys in self.application.burst(self.dice).chunks(1 + self.dice.index(5)) {
            let mut messages = Vec::new();
            let mut records = Vec::new();
            for (key, offset_delta) in keys.iter().zip(0..) {
                let (message, payload) = self.application.create(self.context, self.dice, key, None);
                messages.push(message);
                records.push(Record {
                    offset_delta,
                    timestamp: self.context.cluster.clients.unix_ms() as i64,
                    key: Some(key.clone().into()),
                    value: Some(payload),
                    headers: Vec::new(),
                });
            }
            self.pending
                .push_back(Batch { messages, bytes: batch::build(&records, records.len() as u32 - 1) });
        }
    }

    fn request(&self, topic: &str, batch: &Batch) -> ProduceRequestData {
        let mut bytes = BytesMut::from(&batch.bytes[..]);
        if let Some(identity) = &self.identity {
            let mut fields = &mut bytes[PRODUCER_ID_AT..];
            fields.put_i64(identity.producer_id);
            fields.put_i16(identity.epoch);
            fields.put_u32(batch.messages[0].number - identity.first_number);
            let checksum = crc32c(&bytes[ATTRIBUTES_AT..]);
            (&mut bytes[CHECKSUM_AT..]).put_u32(checksum);
        }
        let partition = PartitionProduceData {
            index: self.plan.partition as i32,
            records: Some(bytes.freeze()),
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

    fn handle_response(&mut self, response: ProduceResponseData) -> Result<(), Retry> {
        let partition = only(only(response.responses)?.partition_responses)?;
        // Java's client also continues with a new identity. The checks report any loss or duplicate that follows.
        if [Code::OutOfOrderSequenceNumber, Code::UnknownProducerId]
            .map(|code| code.code())
            .contains(&partition.error_code)
        {
            let note = format!("producer {} got error code {}", self.application.step, partition.error_code);
            self.context.history.record(Event::Note(note));
            self.identity = None;
        }
        succeeded(partition.error_code)?;
        let batch = self.pending.pop_front().ok_or_else(|| Retry("a response has no request".into()))?;
        for (message, offset) in batch.messages.into_iter().zip(partition.base_offset..) {
            self.context.history.record(Event::Stored { message, position: Some(Position::Offset(offset)) });
        }
        Ok(())
    }
}
