//! Declares the flags of `magnetar perf`, the load generator.

use std::time::Duration;

use magnetar_clients::client::{Batching, Client};
use magnetar_clients::perf::{self, ConsumeConfig, Limits, ProduceConfig, Target};
use magnetar_common::Environment;
use magnetar_tools::login::Login;

use super::client::{Kind, Position, Reconnect};

/// Flags of `magnetar perf`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Verb,
    /// Service URL of the cluster: pulsar://, pulsar+ssl:// or pulsar+quic://
    #[arg(
        long,
        global = true,
        default_value = "pulsar://127.0.0.1:6650",
        env = "MAGNETAR_CLIENT_SERVICE_URL"
    )]
    service_url: String,
    #[command(flatten)]
    login: Login,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Publish messages, and measure throughput and publish latency
    Produce(ProduceArgs),
    /// Consume the messages of `perf produce`, and measure throughput and end-to-end latency
    Consume(ConsumeArgs),
}

#[derive(Debug, clap::Args)]
struct Common {
    /// Topic name; if --topics is above 1, a prefix to which -0, -1, ... are appended
    topic: String,
    /// Number of topics
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    topics: u32,
    /// Stop after this many messages in total over all topics; 0 means no limit
    #[arg(long, default_value_t = 0)]
    messages: u64,
    /// Stop after this many seconds, not counting the warm-up; 0 means no limit
    #[arg(long, default_value_t = 0.0, value_name = "SECONDS", value_parser = seconds)]
    duration: f64,
    /// Warm-up time in seconds, which is excluded from the results
    #[arg(long, default_value_t = 0.0, value_name = "SECONDS", value_parser = seconds)]
    warmup: f64,
    /// Print the summary as one JSON object on standard output; the periodic lines go to standard error
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    reconnect: Reconnect,
}

#[derive(Debug, clap::Args)]
struct ProduceArgs {
    #[command(flatten)]
    common: Common,
    /// Total rate of all producers in messages per second; 0 publishes as fast as possible. At a fixed rate,
    /// latency is measured from each message's scheduled send time, so a stall counts against every message
    /// that it delays
    #[arg(long, default_value_t = 0.0, value_parser = number)]
    rate: f64,
    /// Payload size of each message, at least 8 bytes
    #[arg(long, default_value_t = 1024, value_parser = payload_size)]
    size: u32,
    /// Number of producers per topic or partition
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    producers: u32,
    /// Number of distinct message keys, used round-robin; 0 sets no key. For key_shared subscriptions, also
    /// pass --no-batching
    #[arg(long, default_value_t = 0)]
    keys: u64,
    /// Batch limits: a batch is sent when it reaches this many messages or bytes, or this many milliseconds
    /// after its first message
    #[arg(long, value_name = "MESSAGES,BYTES,MS", default_value = "1000,131072,1", value_parser = batch_limits,
          conflicts_with = "no_batching")]
    batching: BatchLimits,
    /// Disable batching and send each message as its own entry
    #[arg(long)]
    no_batching: bool,
    /// Maximum number of messages per producer that are waiting for a receipt
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    max_outstanding: u32,
}

#[derive(Debug, clap::Args)]
struct ConsumeArgs {
    #[command(flatten)]
    common: Common,
    /// Name of the subscription
    #[arg(short, long, default_value = "perf")]
    subscription: String,
    /// Subscription type
    #[arg(short = 't', long = "type", default_value = "exclusive")]
    kind: Kind,
    /// Initial position, if the subscription is new
    #[arg(short, long, default_value = "latest")]
    position: Position,
    /// Number of consumers per topic or partition; more than one requires a --type other than exclusive
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    consumers: u32,
    /// Receiver queue size: the maximum number of messages that each consumer prefetches
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    receiver_queue: u32,
}

/// The message count, size and delay at which a batch is sent.
#[derive(Clone, Copy, Debug, PartialEq)]
struct BatchLimits {
    messages: usize,
    bytes: usize,
    delay: Duration,
}

fn batch_limits(text: &str) -> Result<BatchLimits, String> {
    /// Upper bound for the message and byte limits. The broker's frame limit and the official clients'
    /// defaults are far lower.
    const LIMIT_MAX: usize = 1 << 24;
    let whole = |text: &str| text.parse::<usize>().ok().filter(|number| (1..=LIMIT_MAX).contains(number));
    let parts = text.split(',').map(str::trim).collect::<Vec<_>>();
    let limits = match parts[..] {
        [messages, bytes, delay_ms] => whole(messages).zip(whole(bytes)).zip(number(delay_ms).ok()),
        _ => None,
    };
    match limits {
        Some(((messages, bytes), delay_ms)) if delay_ms <= 60_000.0 => {
            Ok(BatchLimits { messages, bytes, delay: Duration::from_secs_f64(delay_ms / 1e3) })
        }
        _ => Err("expected MESSAGES,BYTES,MILLISECONDS, e.g. 1000,131072,1".into()),
    }
}

fn seconds(text: &str) -> Result<f64, String> {
    match magnetar_tools::units::any_duration(text) {
        Some(time) => number(&time.as_secs_f64().to_string()),
        None => number(text).map_err(|rule| format!("{rule}, or a duration such as 30s")),
    }
}

fn payload_size(text: &str) -> Result<u32, String> {
    u32::try_from(magnetar_tools::units::bytes(text)?)
        .ok()
        .filter(|size| *size >= 8)
        .ok_or_else(|| "must be from 8 bytes to 4GiB".into())
}

fn number(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if number.is_finite() && (0.0..=1e9).contains(&number) => Ok(number),
        _ => Err("must be a number from 0 to 1000000000".into()),
    }
}

/// Runs the measurement and prints its summary.
pub(crate) async fn run(args: Args) -> anyhow::Result<()> {
    let client = Client::new(&args.service_url, &args.login, Environment::system())?;
    let outcome = match args.verb {
        Verb::Produce(args) => {
            let (target, limits) = split(&args.common);
            let (batching, batch_delay) = args.batching();
            perf::produce(
                &client,
                ProduceConfig {
                    target,
                    limits,
                    rate: args.rate,
                    size: args.size as usize,
                    producers: args.producers,
                    keys: args.keys,
                    batching,
                    batch_delay,
                    max_outstanding: args.max_outstanding as usize,
                },
            )
            .await
        }
        Verb::Consume(args) => {
            let (target, limits) = split(&args.common);
            perf::consume(
                &client,
                ConsumeConfig {
                    target,
                    limits,
                    subscription: args.subscription,
                    kind: args.kind.into(),
                    from_earliest: args.position == Position::Earliest,
                    consumers: args.consumers,
                    queue: args.receiver_queue,
                },
            )
            .await
        }
    };
    client.close().await;
    outcome
}

fn split(common: &Common) -> (Target, Limits) {
    let topics = match common.topics {
        1 => vec![common.topic.clone()],
        count => (0..count).map(|number| format!("{}-{number}", common.topic)).collect(),
    };
    let limits = Limits {
        messages: (common.messages > 0).then_some(common.messages),
        duration: (common.duration > 0.0).then(|| Duration::from_secs_f64(common.duration)),
        warmup: Duration::from_secs_f64(common.warmup),
        reconnect_timeout: common.reconnect.reconnect_timeout,
    };
    (Target { topics, json: common.json }, limits)
}

impl ProduceArgs {
    fn batching(&self) -> (Batching, Duration) {
        let BatchLimits { messages, bytes, delay } = self.batching;
        if self.no_batching {
            (Batching::Off, Duration::ZERO)
        } else {
            (Batching::UpTo { messages, bytes }, delay)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_limits_are_three_numbers() {
        let limits = BatchLimits { messages: 10, bytes: 20, delay: Duration::from_micros(500) };
        assert_eq!(batch_limits("10,20,0.5"), Ok(limits));
        for bad in ["", "10", "10,20", "0,20,1", "10,0,1", "10,20,-1", "10,20,70000", "10,20,1,1", "a,b,c"] {
            assert!(batch_limits(bad).is_err(), "{bad}");
        }
    }
}
