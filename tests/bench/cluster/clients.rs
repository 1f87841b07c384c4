//! Opens producers on many topics over a few connections, with limited concurrency.

use anyhow::{Context, Result, bail};
use futures::future::try_join_all;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::CommandProducer;
use magnetar_proto_pulsar::api::command_lookup_topic_response::LookupType;
use magnetar_tests::publisher::Connection;
use std::collections::HashMap;
use std::time::Duration;

/// Delay before opening a topic is retried. Matches the initial backoff of the official clients.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout for opening one topic, including retries.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
const REDIRECTS_MAX: usize = 20;

/// The producers of all topics, divided among the workers.
pub(super) struct Clients {
    addresses: Vec<String>,
    workers: Vec<Worker>,
}

#[derive(Default)]
struct Worker {
    connections: HashMap<String, Connection>,
    /// The worker's topics, each with the address of its last known owner.
    owners: HashMap<usize, String>,
    /// Number of times that each topic was opened.
    epochs: HashMap<usize, u64>,
}

impl Clients {
    /// Creates `count` concurrent workers. Each opens its topics sequentially on its own connections.
    pub(super) fn new(addresses: Vec<String>, topics: usize, count: usize) -> Self {
        let mut workers: Vec<Worker> = (0..count).map(|_| Worker::default()).collect();
        for topic in 0..topics {
            workers[topic % count].owners.insert(topic, String::new());
        }
        Self { addresses, workers }
    }

    /// Replaces the list of broker addresses.
    pub(super) fn set_addresses(&mut self, addresses: Vec<String>) {
        self.addresses = addresses;
    }

    /// Opens a producer on every topic, and publishes one message on each and waits for its receipt.
    pub(super) async fn open_all(&mut self) -> Result<()> {
        let all = self.workers.iter().flat_map(|worker| worker.owners.keys().copied()).collect();
        self.open(all).await
    }

    /// Like [`Self::open_all`], but only for `topics`.
    pub(super) async fn open(&mut self, topics: Vec<usize>) -> Result<()> {
        let addresses = &self.addresses;
        let count = self.workers.len();
        let opened = self.workers.iter_mut().enumerate().map(|(number, worker)| {
            let own = topics.iter().copied().filter(|topic| topic % count == number).collect::<Vec<_>>();
            async move {
                for topic in own {
                    worker.open(addresses, topic).await?;
                }
                anyhow::Ok(())
            }
        });
        try_join_all(opened).await.map(drop)
    }

    /// Returns the topics whose last known owner is the broker at `address`.
    pub(super) fn at(&self, address: &str) -> Vec<usize> {
        let of = |worker: &Worker| {
            let here = worker.owners.iter().filter(|(_, owner)| *owner == address);
            here.map(|(topic, _)| *topic).collect::<Vec<_>>()
        };
        self.workers.iter().flat_map(of).collect()
    }

    /// Closes all connections.
    pub(super) fn leave(&mut self) {
        for worker in &mut self.workers {
            worker.connections.clear();
        }
    }
}

impl Worker {
    async fn open(&mut self, addresses: &[String], topic: usize) -> Result<()> {
        let clock = SystemClock::default();
        let end = clock.now() + OPEN_TIMEOUT;
        loop {
            match self.try_to_open(addresses, topic).await {
                Ok(()) => return Ok(()),
                Err(error) if clock.now() > end => return Err(error.context(format!("topic {topic}"))),
                Err(_) => {
                    // A broken connection may have caused the error, so all connections are reopened.
                    self.connections.clear();
                    clock.sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn try_to_open(&mut self, addresses: &[String], topic: usize) -> Result<()> {
        let name = format!("persistent://public/default/many-{topic}");
        let owner = self.find(addresses, &name).await?;
        let epoch = self.epochs.entry(topic).or_default();
        *epoch += 1;
        let producer_id = topic as u64;
        let number = *epoch;
        let connection = self.connection(&owner).await?;
        let command = CommandProducer {
            topic: name,
            producer_id,
            request_id: 1,
            producer_name: Some(format!("many-{topic}")),
            epoch: Some(number),
            ..Default::default()
        };
        connection.open_producer(command).await?;
        connection.publish(producer_id, number).await?;
        loop {
            match connection.receive().await?.command {
                Command::SendReceipt(receipt) if receipt.producer_id == producer_id => break,
                Command::SendError(error) => bail!("SEND_ERROR {}", error.message),
                Command::CloseProducer(close) if close.producer_id == producer_id => bail!("CLOSE_PRODUCER"),
                Command::Ping(_) => connection.send(Command::Pong(Default::default())).await?,
                _ => {}
            }
        }
        self.owners.insert(topic, owner);
        Ok(())
    }

    async fn find(&mut self, addresses: &[String], topic: &str) -> Result<String> {
        let mut address = addresses.first().context("a broker")?.clone();
        let mut authoritative = false;
        for _ in 0..REDIRECTS_MAX {
            let (owner, kind, decided) =
                self.connection(&address).await?.lookup(topic, authoritative).await?;
            if kind == LookupType::Connect {
                return Ok(owner);
            }
            address = owner;
            authoritative = decided;
        }
        bail!("too many lookup redirects")
    }

    async fn connection(&mut self, address: &str) -> Result<&mut Connection> {
        if !self.connections.contains_key(address) {
            self.connections.insert(address.to_owned(), Connection::connect(address).await?);
        }
        self.connections.get_mut(address).context("a connection")
    }
}
