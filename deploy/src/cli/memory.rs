//! Declares the `--memory` flag, which limits the memory of a broker, bookie or standalone.

use magnetar_common::memory;

/// Minimum value of `--memory`. A standalone needs this much to process a message of the maximum size.
const BYTES_MIN: u64 = 128 << 20;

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
    Some(super::units::bytes(text)?)
        .filter(|bytes| *bytes >= BYTES_MIN)
        .ok_or_else(|| "must be at least 128MiB".into())
}

impl Args {
    /// Sets the process's memory limit and warns if it is small. Call this after logging is initialized and
    /// before any buffer is sized.
    pub(super) fn apply(&self) {
        self.memory.into_iter().for_each(memory::set_limit);
        if memory::limit() < memory::COMFORTABLE_BYTES {
            crate::allocator::release_large_buffers();
            let (mib, comfortable) = (memory::limit() >> 20, memory::COMFORTABLE_BYTES >> 20);
            tracing::warn!(
                "only {mib} MiB of memory is available, so buffers and caches are reduced; their full \
                 sizes need {comfortable} MiB"
            );
        }
    }
}
