//! Declares the `--memory` flag, which limits the memory of a broker, bookie or standalone, and the flags that
//! override the sizes of a broker's buffers and largest messages.

use magnetar_broker_metadata::config::{MESSAGE_MEMORY_DIVISOR, servable_message_bytes};
use magnetar_common::memory;
use magnetar_common::sizes::MESSAGE_BYTES_MAX;

use crate::broker::BufferSizes;

/// Minimum value of `--memory`. A standalone needs this much to process a message of the default maximum size.
const BYTES_MIN: u64 = 128 << 20;

/// Minimum size of a buffer, which is its default with the least memory.
const BUFFER_BYTES_MIN: u64 = 8 << 20;

/// Minimum message size limit. The broker may turn a small Kafka batch into a Pulsar batch of this size.
const MESSAGE_BYTES_MIN: usize = 1 << 20;

/// The `--memory` flag.
#[derive(Debug, clap::Args)]
#[group(id = "memory-bound")]
pub(super) struct Args {
    /// Memory budget from which buffers, caches and the connection limit are sized, e.g. 1GiB; at least
    /// 128MiB [default: the container's limit, or the machine's memory]
    #[arg(long, value_parser = size, value_name = "SIZE")]
    memory: Option<u64>,
}

fn size(text: &str) -> Result<u64, String> {
    Some(magnetar_tools::units::bytes(text)?)
        .filter(|bytes| *bytes >= BYTES_MIN)
        .ok_or_else(|| "must be at least 128MiB".into())
}

impl Args {
    /// Sets the process's memory limit and warns if it is small. Call this after logging is initialized and
    /// before any buffer is sized.
    pub(super) fn apply(&self) {
        if let Some(bytes) = self.memory {
            memory::set_limit(bytes);
        }
        if memory::limit() < memory::COMFORTABLE_BYTES {
            crate::allocator::release_large_buffers();
            let mib = memory::limit() >> 20;
            let comfortable = memory::COMFORTABLE_BYTES >> 20;
            tracing::warn!(
                "only {mib} MiB of memory is available, so buffers and caches are reduced; their full \
                 sizes need {comfortable} MiB"
            );
        }
    }
}

/// The flags for the sizes of a broker's buffers and largest messages.
#[derive(Debug, clap::Args)]
#[group(id = "buffer-sizes")]
pub(super) struct Buffers {
    /// Size of the cache for the newest entries of all topics; one topic may use a sixteenth, and at least 16MiB
    /// [default: 256MiB with 2 GiB of memory, plus 1/16 of further memory]
    #[arg(long, value_parser = buffer_size, value_name = "SIZE")]
    tail_cache: Option<usize>,
    /// Maximum size of the received messages that are not durable yet [default: 128MiB with 2 GiB of memory, plus
    /// 1/32 of further memory]
    #[arg(long, value_parser = buffer_size, value_name = "SIZE")]
    publish_buffer: Option<usize>,
    /// Size of the entries that all subscriptions may read ahead from bookies [default: 128MiB with 2 GiB of memory,
    /// plus 1/32 of further memory]
    #[arg(long, value_parser = buffer_size, value_name = "SIZE")]
    read_ahead: Option<usize>,
    /// Maximum size of a message in any protocol, from 1MiB to 128MiB, and at most an eighth of the memory [default: 5MiB,
    /// and 16MiB for AMQP]
    #[arg(long, value_parser = message_size, value_name = "SIZE")]
    max_message_size: Option<usize>,
    /// Maximum size of an AMQP message's body, within the same bounds [default: --max-message-size if that is given,
    /// otherwise 16MiB]
    #[arg(long, value_parser = message_size, value_name = "SIZE")]
    amqp_max_message_size: Option<usize>,
}

fn message_size(text: &str) -> Result<usize, String> {
    let bytes = usize::try_from(magnetar_tools::units::bytes(text)?).unwrap_or(usize::MAX);
    if !(MESSAGE_BYTES_MIN..=MESSAGE_BYTES_MAX).contains(&bytes) {
        return Err("must be from 1MiB to 128MiB".into());
    }
    Ok(bytes)
}

fn buffer_size(text: &str) -> Result<usize, String> {
    let bytes = magnetar_tools::units::bytes(text)?;
    if bytes < BUFFER_BYTES_MIN {
        return Err("must be at least 8MiB".into());
    }
    Ok(usize::try_from(bytes).unwrap_or(usize::MAX))
}

impl Buffers {
    /// Returns the sizes, or fails if they do not fit into the memory limit, which must have been applied.
    pub(super) fn checked(&self) -> anyhow::Result<BufferSizes> {
        let defaults = BufferSizes::default();
        let sizes = BufferSizes {
            tail_cache: self.tail_cache.unwrap_or(defaults.tail_cache),
            publish_buffer: self.publish_buffer.unwrap_or(defaults.publish_buffer),
            read_ahead: self.read_ahead.unwrap_or(defaults.read_ahead),
            message: self.max_message_size.unwrap_or(defaults.message),
            amqp_message: self
                .amqp_max_message_size
                .or(self.max_message_size)
                .unwrap_or(defaults.amqp_message),
        };
        for (flag, bytes) in
            [("--max-message-size", sizes.message), ("--amqp-max-message-size", sizes.amqp_message)]
        {
            anyhow::ensure!(
                bytes <= servable_message_bytes(),
                "{flag} needs {} MiB of memory for this value, but only {} MiB is available; see --memory",
                (bytes * MESSAGE_MEMORY_DIVISOR).div_ceil(1 << 20),
                memory::limit() >> 20
            );
        }
        let total = sizes.tail_cache.saturating_add(sizes.publish_buffer).saturating_add(sizes.read_ahead);
        anyhow::ensure!(
            total as u64 <= memory::limit(),
            "--tail-cache, --publish-buffer and --read-ahead need {} MiB together, but only {} MiB of memory is \
             available; see --memory",
            total >> 20,
            memory::limit() >> 20
        );
        Ok(sizes)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        buffers: Buffers,
    }

    fn sizes(line: &str) -> anyhow::Result<BufferSizes> {
        Line::try_parse_from(line.split(' '))?.buffers.checked()
    }

    #[test]
    fn a_flag_overrides_only_its_own_buffer() {
        let found = sizes("x --tail-cache 9MiB --read-ahead 10MiB").unwrap();
        assert_eq!((found.tail_cache, found.read_ahead), (9 << 20, 10 << 20));
        assert_eq!(found.publish_buffer, BufferSizes::default().publish_buffer);
    }

    #[test]
    fn amqp_has_the_general_message_size_limit_only_if_that_is_given() {
        let limits = |line| sizes(line).map(|found| (found.message >> 20, found.amqp_message >> 20)).ok();
        assert_eq!(limits("x"), Some((5, 16)));
        assert_eq!(limits("x --max-message-size 2MiB"), Some((2, 2)));
        assert_eq!(limits("x --max-message-size 2MiB --amqp-max-message-size 8MiB"), Some((2, 8)));
        assert_eq!(limits("x --max-message-size 129MiB"), None);
    }

    #[test]
    fn buffers_that_are_tiny_or_exceed_the_memory_are_refused() {
        assert!(sizes("x --publish-buffer 1KiB").unwrap_err().to_string().contains("at least 8MiB"));
        assert!(sizes("x --tail-cache 1000000GiB").unwrap_err().to_string().contains("see --memory"));
    }
}
