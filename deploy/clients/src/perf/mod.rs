//! Implements the load generator, which publishes and consumes at a fixed or unlimited rate and measures
//! latency without coordinated omission.
//!
//! `magnetar perf` runs it, and the benchmarks run that command. It relies only on the server's public
//! protocol.
//!
//! Each payload starts with its scheduled send time, as eight big-endian bytes of nanoseconds since the Unix
//! epoch. The consumer, which may be another process, computes end-to-end latency from that timestamp.

mod consume;
mod pace;
mod produce;
mod report;
mod stats;

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};

pub use self::consume::{ConsumeConfig, consume};
pub use self::produce::{ProduceConfig, produce};
use crate::client::{Client, ClientError};

/// The topics to use and the output format of a run.
#[derive(Clone, Debug)]
pub struct Target {
    pub topics: Vec<String>,
    /// Whether the summary is printed as JSON on stdout, with the periodic lines on stderr.
    pub json: bool,
}

/// Maximum number of producers or consumers that are created concurrently.
const OPENING_MAX: usize = 64;

impl Target {
    /// Calls `open` `each` times for every partition of every topic, and returns the results.
    async fn open<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        client: &Client,
        each: u32,
        open: impl Fn(String) -> F,
    ) -> Result<Vec<T>, ClientError> {
        let asked = stream::iter(&self.topics).map(|topic| client.partitions(topic));
        let partitions: Vec<String> = asked.buffered(OPENING_MAX).try_concat().await?;
        let all = partitions.into_iter().flat_map(|partition| std::iter::repeat_n(partition, each as usize));
        stream::iter(all).map(open).buffered(OPENING_MAX).try_collect().await
    }
}

/// The conditions that end a run, and its warm-up time.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub messages: Option<u64>,
    /// Maximum duration of the run, counted from the end of the warm-up.
    pub duration: Option<Duration>,
    /// Initial period that is excluded from the results.
    pub warmup: Duration,
    /// Time for which a producer or a consumer tries to reconnect after its topic has moved.
    pub reconnect_timeout: Duration,
}

/// Accepts the failure to close a producer or a consumer whose topic has just moved, because that has closed it too.
fn accept_move(closed: Result<(), ClientError>) -> anyhow::Result<()> {
    match closed {
        Err(error) if !error.is_interruption() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Length of the timestamp at the start of each payload.
const STAMP_BYTES: usize = 8;

/// Writes a message's scheduled send time into its payload, which must have at least [`STAMP_BYTES`] bytes.
fn stamp(payload: &mut [u8], due_ns: u64) {
    payload[..STAMP_BYTES].copy_from_slice(&due_ns.to_be_bytes());
}

/// Returns the time since the scheduled send time in `payload`. Returns `None` if the timestamp is
/// implausible, because another program published the message or the two machines' clocks differ.
fn age_ns(payload: &[u8], now_ns: u64) -> Option<u64> {
    /// Maximum plausible age (one day). An older value means that the payload has no timestamp.
    const OLDEST_NS: u64 = 86_400_000_000_000;
    let due_ns = u64::from_be_bytes(payload.get(..STAMP_BYTES)?.try_into().ok()?);
    now_ns.checked_sub(due_ns).filter(|age| *age < OLDEST_NS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_of_a_payload_comes_from_its_stamp() {
        let mut payload = [7; 16];
        stamp(&mut payload, 1_000);
        assert_eq!(age_ns(&payload, 1_500), Some(500));
        assert_eq!(age_ns(&payload, 900), None);
        assert_eq!(age_ns(b"hello", 1), None);
        assert_eq!(age_ns(b"some text of others", u64::MAX / 2), None);
    }
}
