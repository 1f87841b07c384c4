//! Implements `magnetar client produce`, which publishes messages and resends those that a move or a restart interrupts.
//!
//! All Pulsar protocol traffic goes through [`magnetar_clients::client`]; this module does not handle frames.

use std::io::Read;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use magnetar_clients::client::{Batching, Client, ClientError, Message, Producer, Retry};
use magnetar_common::topic_name::encode;
use magnetar_tools::admin::{Rest, topic_path};
use magnetar_tools::output;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::task::block_in_place;

use super::admin::AdminUrl;
use super::client::Reconnect;
use super::lines::Lines;

/// Maximum number of messages per producer that `client produce` sends without a receipt.
const IN_FLIGHT_MAX: usize = 1000;
/// Batch size limits, equal to the defaults of the official clients.
const BATCHING: Batching = Batching::UpTo { messages: 1000, bytes: 128 * 1024 };

#[derive(Debug, clap::Args)]
#[group(id = "produce")]
pub(super) struct Args {
    /// Topic, e.g. events or persistent://public/default/events
    topic: String,
    /// Message payload; may be repeated
    #[arg(short, long = "messages", value_name = "TEXT", conflicts_with = "file")]
    messages: Vec<String>,
    /// Publish each line of this file as a message, as soon as it arrives; "-" reads standard input. UTF-16 is
    /// converted to UTF-8
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Keep byte order marks and carriage returns of --file in the messages, and convert nothing
    #[arg(long, requires = "file")]
    raw: bool,
    /// Number of times to publish the given messages
    #[arg(short, long, default_value_t = 1, value_name = "COUNT")]
    num: u64,
    /// Key to set on every message [default: no key]
    #[arg(short, long)]
    key: Option<String>,
    /// Hash that chooses the key's partition: auto for that of the topic's producers, or murmur3, java, murmur2, crc32,
    /// fnv1a, rocketmq or boost. All but murmur3 use the REST API [default: auto]
    #[arg(long, value_name = "NAME", requires = "key")]
    partitioner: Option<String>,
    #[command(flatten)]
    reconnect: Reconnect,
    #[command(flatten)]
    at: AdminUrl,
}

/// The producers of a topic's partitions.
struct Publisher<'a> {
    client: &'a Client,
    producers: Vec<Producer<()>>,
    retry: Retry,
    key: Option<String>,
    /// Number of messages that were passed to the producers, with or without a receipt.
    sent: usize,
}

pub(super) async fn run(
    client: &Client,
    args: Args,
    rest: impl Fn(&AdminUrl) -> anyhow::Result<Rest>,
) -> anyhow::Result<()> {
    let input = payloads(&args)?;
    let mut partitions = client.partitions(&args.topic).await?;
    let partitioner = args.partitioner.as_deref().unwrap_or("auto");
    if let Some(key) = &args.key
        && partitions.len() > 1
        && partitioner != "murmur3"
    {
        let number = block_in_place(|| ask_for_partition(&rest(&args.at)?, &args.topic, key, partitioner))
            .context("cannot find the key's partition (--partitioner murmur3 needs no REST API)")?;
        ensure!(number < partitions.len(), "the topic has got more partitions meanwhile; try again");
        partitions = vec![partitions.swap_remove(number)];
    }
    let mut retry = client.retry(args.reconnect.reconnect_timeout);
    let mut producers = Vec::new();
    for partition in partitions {
        producers.push(retry.connect(async || client.producer(&partition, BATCHING).await).await?);
    }
    let mut publisher = Publisher { client, producers, retry, key: args.key, sent: 0 };
    let outcome = publisher.publish(input, args.num).await;
    let unconfirmed: usize = publisher.producers.iter().map(Producer::outstanding).sum();
    let published = publisher.sent - unconfirmed;
    match outcome {
        Ok(()) => {}
        Err(error) if unconfirmed > 0 => bail!(
            "{error:#}; {published} messages were published, and {unconfirmed} more may or may not have been stored"
        ),
        Err(error) => bail!("{error:#}; {published} messages were published before that"),
    }
    for producer in publisher.producers {
        // Every message has its receipt, so a failure to close loses nothing.
        let _ = producer.close(drop).await;
    }
    output::print(&format!("{published} messages published to {}", args.topic))
}

impl Publisher<'_> {
    /// Publishes the input `times` times, and waits for all receipts.
    async fn publish(
        &mut self,
        mut input: mpsc::Receiver<anyhow::Result<Vec<Bytes>>>,
        times: u64,
    ) -> anyhow::Result<()> {
        let mut repeated = Vec::new();
        while times > 0
            && let Some(payloads) = input.recv().await
        {
            let payloads = match payloads {
                Ok(payloads) => payloads,
                Err(error) => return self.confirm_all().await.and(Err(error)),
            };
            self.send(&payloads).await?;
            if times > 1 {
                repeated.extend(payloads);
            }
            self.flush();
            // An interrupted message must not wait for the next line of a quiet pipe.
            if input.is_empty() {
                self.confirm_all().await?;
            }
        }
        for _ in 1..times {
            self.send(&repeated).await?;
        }
        self.confirm_all().await
    }

    async fn send(&mut self, payloads: &[Bytes]) -> anyhow::Result<()> {
        for payload in payloads {
            let index = partition_of(self.key.as_deref(), self.sent, self.producers.len());
            while self.producers[index].outstanding() >= IN_FLIGHT_MAX || self.producers[index].is_closed() {
                self.next_receipt(index).await?;
            }
            let message = Message { payload: payload.clone(), key: self.key.clone() };
            if let Err(error) = self.producers[index].send(message, ()) {
                return self.confirm_all().await.and(Err(error.into()));
            }
            self.sent += 1;
        }
        Ok(())
    }

    fn flush(&mut self) {
        for producer in &mut self.producers {
            producer.flush();
        }
    }

    async fn confirm_all(&mut self) -> anyhow::Result<()> {
        self.flush();
        for index in 0..self.producers.len() {
            while self.producers[index].outstanding() > 0 {
                self.next_receipt(index).await?;
            }
        }
        Ok(())
    }

    /// Waits for a producer's next receipt, or reconnects the producer if it was interrupted.
    async fn next_receipt(&mut self, index: usize) -> Result<(), ClientError> {
        let producer = &mut self.producers[index];
        producer.flush();
        match producer.receipt().await {
            Ok(_) => self.retry.reset(),
            Err(cause) if cause.is_interruption() => {
                let mut line = format!("{}: {cause}; reconnecting", producer.topic());
                if producer.outstanding() > 0 {
                    let count = producer.outstanding();
                    line += &format!(" to resend {count} unconfirmed messages, which may be stored twice");
                }
                output::error(&line);
                self.retry.reconnect(cause, producer, self.client).await?;
                if producer.outstanding() == 0 {
                    self.retry.reset();
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

fn ask_for_partition(rest: &Rest, topic: &str, key: &str, partitioner: &str) -> anyhow::Result<usize> {
    let path = format!(
        "{}/partitionOfKey?key={}&partitioner={}",
        topic_path(topic)?,
        encode(key),
        encode(partitioner)
    );
    let response: Value = rest.get(&path)?;
    Ok(response["partition"].as_u64().context("the broker's response names no partition")? as usize)
}

/// Chooses the partition of a message. A keyed message is hashed as in the official clients; messages without
/// a key are distributed round-robin.
fn partition_of(key: Option<&str>, turn: usize, partitions: usize) -> usize {
    match key {
        Some(key) => {
            // The sign bit is cleared because Java's hash is a signed number.
            let hash = magnetar_proto_base::checksum::murmur3_32(key.as_bytes()) & 0x7fff_ffff;
            hash as usize % partitions
        }
        None => turn % partitions,
    }
}

/// Returns the payloads in groups, as they arrive. The channel closes after the last group, or after an error.
fn payloads(args: &Args) -> anyhow::Result<mpsc::Receiver<anyhow::Result<Vec<Bytes>>>> {
    let (sender, payloads) = mpsc::channel(1);
    let Some(file) = &args.file else {
        ensure!(!args.messages.is_empty(), "nothing to publish; pass -m TEXT or --file FILE");
        sender.try_send(Ok(args.messages.iter().map(|text| Bytes::from(text.clone())).collect()))?;
        return Ok(payloads);
    };
    let failure = format!("cannot read --file {}", file.display());
    let source: Box<dyn Read + Send> = if file.as_os_str() == "-" {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(file).context(failure.clone())?)
    };
    let mut lines = Lines::new(source, args.raw);
    tokio::task::spawn_blocking(move || {
        loop {
            let next = lines.next_lines().context(failure.clone());
            let is_last = !next.as_ref().is_ok_and(|lines| !lines.is_empty());
            if sender.blocking_send(next).is_err() || is_last {
                return;
            }
        }
    });
    Ok(payloads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_stick_to_a_partition_and_unkeyed_messages_go_round_robin() {
        assert_eq!(partition_of(Some("a"), 0, 7), partition_of(Some("a"), 5, 7));
        assert_eq!((0..4).map(|turn| partition_of(None, turn, 3)).collect::<Vec<_>>(), [0, 1, 2, 0]);
    }
}
