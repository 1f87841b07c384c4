//! Appends the entries of all RocketMQ clients to a partition, as one producer.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use magnetar_broker_core::client::{ClientError, Producer, ProducerEvent, ProducerOptions, Stored};
use magnetar_common::shutdown::Signal;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::Partition;
use crate::RocketMqBroker;
use crate::calls::Answer;
use crate::failure::{Kind, Outcome};

/// The senders that wait for a receipt, in the order of their tags.
type Pending = Arc<Mutex<VecDeque<(u64, oneshot::Sender<Result<Stored, ClientError>>)>>>;

/// The lock is the queue in which entries wait for the topic's memory budget, so it keeps their order.
#[derive(Default)]
pub(super) struct Writer(tokio::sync::Mutex<Option<Open>>);

/// Entries that must be stored in their order. They all go through one producer, and this has the signal of its end.
#[derive(Default)]
pub(super) struct Series(OnceLock<Signal>);

struct Open {
    producer: Producer,
    pending: Pending,
    next_tag: u64,
    closed: Signal,
    /// The count of policy changes when the topic's schema policies were last checked.
    checked: u64,
}

impl Partition {
    /// Sends an entry, and returns a future that resolves when it is durable. Dropping that does not stop the entry.
    pub(super) async fn begin_append(
        &self,
        rocketmq: &RocketMqBroker,
        entry: Bytes,
        series: Option<&Series>,
    ) -> Outcome<impl Future<Output = Outcome<Answer>> + use<>> {
        let (sender, receipt) = oneshot::channel();
        {
            let mut writer = self.writer.0.lock().await;
            let changes = rocketmq.service.policies.changes().count();
            if writer.as_ref().is_none_or(|open| open.closed.is_triggered() || open.checked != changes) {
                Box::pin(self.refresh(rocketmq, &mut writer, changes)).await?;
            }
            let open = writer.as_mut().expect("the producer was opened above");
            if series.is_some_and(|series| series.0.get_or_init(|| open.closed.clone()).is_triggered()) {
                // The earlier entries may have failed, and a new producer would let this one overtake them.
                return Err(ClientError::Detached.into());
            }
            open.next_tag += 1;
            open.pending.lock().push_back((open.next_tag, sender));
            open.producer.send(open.next_tag, entry).await;
        }
        Ok(async {
            match receipt.await.unwrap_or(Err(ClientError::Detached))? {
                Stored { position: Some(position), index: Some(offset) } => {
                    Ok(Answer::Stored { offset, place: (position.ledger_id.0, position.entry_id.0) })
                }
                _ => Err(Kind::Unavailable.because("the topic has not reported where it stored the message")),
            }
        })
    }

    async fn refresh(&self, rocketmq: &RocketMqBroker, writer: &mut Option<Open>, changes: u64) -> Outcome {
        if let Some(open) = writer.as_mut().filter(|open| !open.closed.is_triggered()) {
            // A producer goes on while the policies cannot be read.
            match rocketmq
                .service
                .reads
                .unless_silent(rocketmq.service.messaging.producer_schema(&self.name, None))
                .await
            {
                Ok(Err(error @ ClientError::SchemaRequired)) => return Err(error.into()),
                Ok(_) => open.checked = changes,
                Err(_) => {}
            }
            return Ok(());
        }
        let (events, received) = mpsc::unbounded_channel();
        let options =
            ProducerOptions { client_version: "RocketMQ clients".into(), ..ProducerOptions::default() };
        let producer =
            Producer::attach(&rocketmq.service.messaging, &self.name, self.topic.clone(), &options, events)
                .await?;
        let open = Open {
            producer,
            pending: Pending::default(),
            next_tag: 0,
            closed: Signal::new(),
            checked: changes,
        };
        rocketmq.spawn(pass_receipts(received, Arc::clone(&open.pending), open.closed.clone()));
        *writer = Some(open);
        Ok(())
    }
}

/// Ends when the producer is dropped.
async fn pass_receipts(mut events: mpsc::UnboundedReceiver<ProducerEvent>, pending: Pending, closed: Signal) {
    while let Some(event) = events.recv().await {
        match event {
            ProducerEvent::Outcome { tag, result } => {
                let mut pending = pending.lock();
                // A call that was cancelled before it sent its entry gets no outcome.
                while pending.pop_front_if(|(waiting, _)| *waiting < tag).is_some() {}
                if let Some((_, sender)) = pending.pop_front_if(|(waiting, _)| *waiting == tag) {
                    let _ = sender.send(result);
                }
            }
            ProducerEvent::Closed { .. } => closed.trigger(),
        }
    }
}
