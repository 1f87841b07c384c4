//! Decides which producers may publish, by name, epoch and access mode. This table does no IO; the actor
//! persists epochs and sends commands.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_log::managed_ledger::ManagedLedger;
use magnetar_common::collections::{HashMap, HashSet};

use super::encryption::Encryption;
use super::holding::Held;
use super::interruption::Interruption;
use super::joining::stored_epoch;
use super::names::ProducerNames;
use super::progress::{ClientTraits, IdReuse};
use crate::client::{Attached, Client, ConnectionId};
use crate::departed::RemovedClient;
use crate::error::{Holder, TopicError};
use crate::mailbox::Reply;
use crate::rates::Counter;
use crate::request::{AccessMode, AddProducer, Name, Origin, ProducerKey};
use crate::transactions::Claim;

/// Hard limit on the producers of one topic, which bounds memory. The `maxProducersPerTopic` policy can set a
/// lower limit.
const PRODUCERS_MAX: usize = 100_000;

pub(super) struct Producer {
    pub key: ProducerKey,
    pub name: Name,
    pub epoch: u64,
    pub traits: ClientTraits,
    pub user_provided_name: bool,
    pub access_mode: AccessMode,
    pub encryption: Encryption,
    pub topic_epoch: Option<u64>,
    pub schema_version: Bytes,
    pub client: Arc<dyn Client>,
    pub metadata: BTreeMap<String, String>,
    pub connected_ms: u64,
    pub incoming: Counter,
    pub chunks: Counter,
    /// Number of this producer's messages that are waiting for their receipts.
    pub in_flight: usize,
    /// The messages that wait until the topic has joined a transaction. The publish budget bounds the queue.
    pub held: VecDeque<Held>,
    /// Whether the client library puts an ended transaction's id into the commands of plain messages. Any other producer's claim
    /// is binding, even if its entry does not name the transaction.
    pub repeats_claims: bool,
    /// The claim of a transaction that the client has ended, and that it still puts into the commands of plain messages.
    pub stale_claim: Option<Box<Claim>>,
    /// The reply to a received CLOSE_PRODUCER. It is sent when no message is in flight.
    pub closing: Option<Reply<()>>,
    /// The reason why the producer is being disconnected. Its further messages are ignored, and it is
    /// disconnected when none is in flight.
    pub interruption: Option<Interruption>,
    /// A number that distinguishes this producer from an earlier one with the same key.
    pub serial: u64,
    /// The request id of the PRODUCER command, for the second response to a producer that waits for exclusive
    /// access.
    request_id: u64,
}

/// The decision about a producer that wants to connect.
pub(super) enum Admission {
    /// The same producer is already connected.
    Known(ProducerKey),
    /// The producer may join at once.
    Join,
    /// The producer may join with this topic epoch.
    JoinExclusive { topic_epoch: u64 },
    /// The producer may join with this topic epoch once all other producers are disconnected.
    Fence { topic_epoch: u64 },
    /// The producer must wait for exclusive access.
    Wait,
}

/// The connected and waiting producers of a topic. Invariant: while `exclusive` is set, no other producer is
/// connected.
#[derive(Default)]
pub(super) struct Producers {
    /// The producers are boxed, because the map has room for at least four.
    connected: HashMap<ProducerKey, Box<Producer>>,
    by_name: HashMap<Name, ProducerKey>,
    exclusive: Option<ProducerKey>,
    waiting: VecDeque<Producer>,
    joined: u64,
    /// The connections whose connected producers have written in a transaction. A connection leaves with any of its
    /// producers, and returns with its next transaction.
    pub(super) transactional: HashSet<ConnectionId>,
    /// The topic epoch, or `None` before the first exclusive producer.
    pub topic_epoch: Option<u64>,
    /// The last topic epoch that is known to be durable. No producer learns of any other.
    pub(super) durable_epoch: Option<u64>,
}

impl Producer {
    pub(super) fn new(
        request: AddProducer,
        origin: Origin,
        name: String,
        names: &ProducerNames,
        now: std::time::Duration,
        now_ms: u64,
    ) -> Self {
        let is_go = ["Pulsar-Go", "Pulsar Go"].iter().any(|name| request.client.version().starts_with(name));
        let id_reuse = match request.client.version() {
            version if version.starts_with("Pulsar-CPP") => IdReuse::AfterReconnect,
            version if version.starts_with("pulsar-rs") && !names.is_generated(&name) => {
                IdReuse::ByEachProducer
            }
            _ => IdReuse::Never,
        };
        Producer {
            traits: ClientTraits { is_reconnected: request.epoch > 0, reorders: is_go, id_reuse },
            encryption: Encryption::of(&request, origin),
            key: request.key,
            name: Arc::from(name),
            epoch: request.epoch,
            user_provided_name: request.user_provided_name,
            access_mode: request.access_mode,
            topic_epoch: request.topic_epoch,
            schema_version: request.schema_version,
            client: request.client,
            metadata: request.metadata,
            connected_ms: now_ms,
            incoming: Counter::new(now),
            chunks: Counter::new(now),
            in_flight: 0,
            held: VecDeque::new(),
            repeats_claims: is_go,
            stale_claim: None,
            closing: None,
            interruption: None,
            serial: 0,
            request_id: request.request_id,
        }
    }

    /// Returns the handle with which this producer is notified of its disconnection.
    pub(super) fn removed_client(&self) -> RemovedClient {
        RemovedClient { attached: Attached::Producer(self.key.producer_id), client: Arc::clone(&self.client) }
    }

    pub(super) fn request_id(&self) -> u64 {
        self.request_id
    }

    fn is_succeeded_by(&self, next: &Producer) -> bool {
        let same_origin = self.key == next.key || !(self.user_provided_name || next.user_provided_name);
        same_origin && self.epoch < next.epoch
    }
}

impl Producers {
    /// Creates an empty table, with the topic epoch stored in `ml` if there is one.
    pub(super) fn new(ml: Option<&ManagedLedger>) -> Self {
        let topic_epoch = ml.and_then(stored_epoch);
        Producers { topic_epoch, durable_epoch: topic_epoch, ..Producers::default() }
    }

    /// Decides whether a new producer may join. Removes a stale instance of the same producer from before a
    /// reconnect.
    pub(super) fn admit(&mut self, new: &Producer) -> Result<Admission, TopicError> {
        if let Some(known) = self.connected.get(&new.key)
            && known.name == new.name
            && known.epoch >= new.epoch
        {
            return Ok(Admission::Known(new.key));
        }
        self.replace_stale_instance(new)?;
        if self.connected.len() >= PRODUCERS_MAX {
            return Err(busy(
                format!("the topic has too many producers connected; the limit is {PRODUCERS_MAX}"),
                None,
            ));
        }
        let current = self.topic_epoch;
        if let (Some(theirs), Some(ours)) = (new.topic_epoch, current)
            && theirs < ours
        {
            return Err(TopicError::ProducerFenced(format!(
                "the producer is fenced: the topic epoch is {ours}, and the producer's epoch is {theirs}"
            )));
        }
        // A producer that had exclusive access keeps its epoch across a reconnect.
        let epoch = new.topic_epoch.unwrap_or_else(|| current.map_or(0, |epoch| epoch.saturating_add(1)));
        let free = self.exclusive.is_none() && self.waiting.is_empty();
        match new.access_mode {
            AccessMode::Shared if free => Ok(Admission::Join),
            AccessMode::Shared => {
                let holder = self.exclusive.and_then(|key| self.get(key));
                Err(busy("topic has an exclusive producer".into(), holder))
            }
            AccessMode::ExclusiveWithFencing => {
                let topic_epoch = new.topic_epoch.unwrap_or(epoch);
                Ok(Admission::Fence { topic_epoch })
            }
            AccessMode::Exclusive if !free => {
                Err(TopicError::ProducerFenced("topic has an exclusive producer".into()))
            }
            AccessMode::Exclusive if !self.connected.is_empty() => {
                Err(TopicError::ProducerFenced("topic has producers connected".into()))
            }
            AccessMode::WaitForExclusive if !free || !self.connected.is_empty() => Ok(Admission::Wait),
            AccessMode::Exclusive | AccessMode::WaitForExclusive => {
                Ok(Admission::JoinExclusive { topic_epoch: epoch })
            }
        }
    }

    fn replace_stale_instance(&mut self, new: &Producer) -> Result<(), TopicError> {
        let named = self.by_name.get(&new.name).copied();
        for key in named.into_iter().chain([new.key]) {
            let Some(old) = self.connected.get(&key) else { continue };
            if !old.is_succeeded_by(new) {
                let text = format!("producer with name '{}' is already connected to the topic", old.name);
                return Err(busy(text, Some(old)));
            }
            self.remove(key);
        }
        self.waiting.retain(|w| w.key != new.key);
        Ok(())
    }

    pub(super) fn join(&mut self, mut producer: Producer) {
        assert!(self.exclusive.is_none(), "no producer may join while another has exclusive access");
        assert!(
            producer.access_mode == AccessMode::Shared || self.connected.is_empty(),
            "an exclusive producer must be the only connected producer"
        );
        self.joined += 1;
        producer.serial = self.joined;
        if producer.access_mode != AccessMode::Shared {
            self.exclusive = Some(producer.key);
        }
        self.by_name.insert(producer.name.clone(), producer.key);
        self.connected.insert(producer.key, Box::new(producer));
    }

    pub(super) fn wait(&mut self, producer: Producer) {
        self.waiting.push_back(producer);
    }

    /// Dequeues the next waiting producer if no producer is connected, and returns it with its new topic
    /// epoch.
    pub(super) fn next_exclusive(&mut self) -> Option<(Producer, u64)> {
        if !self.connected.is_empty() {
            return None;
        }
        let next = self.waiting.pop_front()?;
        Some((next, self.topic_epoch.map_or(0, |epoch| epoch.saturating_add(1))))
    }

    /// Removes and returns all producers, both connected and waiting.
    pub(super) fn take_all(&mut self) -> Vec<Producer> {
        self.exclusive = None;
        self.by_name.clear();
        self.transactional.clear();
        self.connected.drain().map(|(_, p)| *p).chain(self.waiting.drain(..)).collect()
    }

    /// Rejects all producers that wait for exclusive access. Their requests would otherwise never get a
    /// response.
    pub(super) fn refuse_waiting(&mut self, error: &TopicError) {
        self.refuse_waiting_if(|_| true, error);
    }

    pub(super) fn refuse_waiting_if(&mut self, is_refused: impl Fn(&Producer) -> bool, error: &TopicError) {
        self.waiting.retain(|waiting| {
            let is_refused = is_refused(waiting);
            if is_refused {
                waiting.client.admit(waiting.request_id(), Err(error.clone()));
            }
            !is_refused
        });
    }

    pub(super) fn get(&self, key: ProducerKey) -> Option<&Producer> {
        self.connected.get(&key).map(Box::as_ref)
    }

    pub(super) fn get_mut(&mut self, key: ProducerKey) -> Option<&mut Producer> {
        self.connected.get_mut(&key).map(Box::as_mut)
    }

    /// Removes a connected or waiting producer.
    pub(super) fn remove(&mut self, key: ProducerKey) -> Option<Producer> {
        let Some(producer) = self.connected.remove(&key) else {
            let at = self.waiting.iter().position(|w| w.key == key)?;
            return self.waiting.remove(at);
        };
        self.transactional.remove(&key.connection);
        if self.by_name.get(&producer.name) == Some(&key) {
            self.by_name.remove(&producer.name);
        }
        if self.exclusive == Some(key) {
            self.exclusive = None;
        }
        Some(*producer)
    }

    /// Returns the keys of a connection's producers, including waiting ones.
    pub(super) fn of_connection(&self, connection: ConnectionId) -> Vec<ProducerKey> {
        let waiting = self.waiting.iter().map(|w| w.key);
        self.connected.keys().copied().chain(waiting).filter(|k| k.connection == connection).collect()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Producer> {
        self.connected.values_mut().map(Box::as_mut)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.connected.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn is_connected(&self, name: &Name) -> bool {
        self.by_name.contains_key(name)
    }

    /// Returns the number of connected and waiting producers.
    pub(super) fn len(&self) -> usize {
        self.connected.len() + self.waiting.len()
    }

    pub(super) fn waiting_len(&self) -> usize {
        self.waiting.len()
    }
}

fn busy(message: String, holder: Option<&Producer>) -> TopicError {
    TopicError::ProducerBusy { message, holder: holder.map(|p| Holder(p.key.connection)) }
}
