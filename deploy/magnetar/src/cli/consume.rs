//! Implements `magnetar client consume`, which prints messages and acknowledges exactly those that it has written.
//!
//! All Pulsar protocol traffic goes through [`magnetar_clients::client`]; this module does not handle frames.

use std::collections::VecDeque;

use anyhow::{Context, bail};
use magnetar_clients::client::{Client, ClientError, Consumer, Decoded, Received, Retry, Subscribe};
use magnetar_tools::output;
use magnetar_tools::signals::StopSignals;

use super::client::{Kind, Position, Reconnect};

/// Receiver queue size of each partition, in messages.
const QUEUE: u32 = 1000;

#[derive(Debug, clap::Args)]
#[group(id = "consume")]
pub(super) struct Args {
    /// Topic, e.g. events or persistent://public/default/events
    topic: String,
    /// Name of the subscription; it is created if it does not exist
    #[arg(short, long)]
    subscription: String,
    /// Number of messages to receive before exiting; 0 receives until interrupted
    #[arg(short, long, default_value_t = 1, value_name = "COUNT")]
    num: u64,
    /// Subscription type
    #[arg(short = 't', long = "type", default_value = "exclusive")]
    kind: Kind,
    /// Initial position, if the subscription is new
    #[arg(short, long, default_value = "latest")]
    position: Position,
    #[command(flatten)]
    reconnect: Reconnect,
}

/// The consumers of a topic's partitions.
struct Reader<'a> {
    client: &'a Client,
    consumers: VecDeque<Consumer>,
    retry: Retry,
}

pub(super) async fn run(client: &Client, args: Args) -> anyhow::Result<()> {
    let mut retry = client.retry(args.reconnect.reconnect_timeout);
    let mut consumers = VecDeque::new();
    for topic in client.partitions(&args.topic).await? {
        let subscribe = Subscribe {
            topic,
            subscription: args.subscription.clone(),
            kind: args.kind.into(),
            from_earliest: args.position == Position::Earliest,
            queue: QUEUE,
            confirms_acks: true,
        };
        consumers.push_back(retry.connect(async || client.consumer(subscribe.clone()).await).await?);
    }
    let mut reader = Reader { client, consumers, retry };
    let mut signals = StopSignals::install()?;
    let wanted = if args.num == 0 { u64::MAX } else { args.num };
    let mut is_stopped = false;
    let printed = tokio::select! {
        outcome = reader.print(wanted) => outcome,
        () = signals.received() => {
            is_stopped = true;
            Ok(())
        }
    };
    signals.exit_on_second_signal();
    let closed = reader.close(printed.is_ok() && !is_stopped).await;
    printed?;
    closed.context("the last printed messages may be delivered again, because their acknowledgement failed")
}

impl Reader<'_> {
    /// Prints and acknowledges `wanted` messages. Stops at the first message that it cannot print.
    async fn print(&mut self, mut wanted: u64) -> anyhow::Result<()> {
        while wanted > 0 {
            let (index, entry) = self.next_entry().await;
            let consumer = &mut self.consumers[index];
            let entry = match entry {
                Ok(entry) => entry,
                Err(error @ ClientError::Unreadable { .. }) => {
                    bail!("{}: {error}; it was not printed, and stays in the backlog", consumer.topic())
                }
                Err(error) => {
                    self.resubscribe(index, error).await?;
                    continue;
                }
            };
            let handed = entry.hand_over(wanted, print_message);
            consumer.ack(handed.ack);
            consumer.flush_acks();
            if let Some(error) = handed.failure {
                // A reader such as `head` has all that it wants.
                if error.is::<output::Closed>() {
                    return Ok(());
                }
                bail!("{error:#}; the messages that were not written stay in the backlog");
            }
            wanted -= handed.count;
        }
        Ok(())
    }

    /// Returns the next entry or error of any consumer, with that consumer's index.
    async fn next_entry(&mut self) -> (usize, Result<Decoded, ClientError>) {
        // Rotating the consumers keeps a busy partition from starving the others.
        self.consumers.rotate_left(1);
        let waiting = self.consumers.iter_mut().map(|consumer| Box::pin(consumer.receive()));
        let (entry, index, _) = futures::future::select_all(waiting).await;
        (index, entry)
    }

    /// Resubscribes a consumer that `cause` has interrupted. Any other error is returned.
    async fn resubscribe(&mut self, index: usize, cause: ClientError) -> Result<(), ClientError> {
        if !cause.is_interruption() {
            return Err(cause);
        }
        let consumer = &mut self.consumers[index];
        output::error(&format!("{}: {cause}; reconnecting", consumer.topic()));
        self.retry.resubscribe(cause, consumer, self.client).await?;
        self.retry.reset();
        Ok(())
    }

    /// Waits until the broker has stored all acknowledgements, and closes the consumers.
    async fn close(mut self, may_reconnect: bool) -> Result<(), ClientError> {
        for index in 0..self.consumers.len() {
            match self.consumers[index].confirm_acks().await {
                Err(cause) if may_reconnect => self.resubscribe(index, cause).await?,
                outcome => outcome?,
            }
        }
        for consumer in self.consumers {
            let incomplete = consumer.incomplete_messages();
            if incomplete > 0 {
                let topic = consumer.topic();
                output::error(&format!(
                    "{topic}: {incomplete} messages lack their last chunk, and stay in the backlog"
                ));
            }
            // Every acknowledgement is confirmed, so a failure to close loses nothing.
            let _ = consumer.close().await;
        }
        Ok(())
    }
}

/// Prints `key<TAB>payload`, or only the payload if the message has no key.
fn print_message(message: &Received) -> anyhow::Result<()> {
    match &message.key {
        Some(key) => output::print_bytes(&[key.as_bytes(), b"\t", &message.payload]),
        None => output::print_bytes(&[&message.payload]),
    }
}
