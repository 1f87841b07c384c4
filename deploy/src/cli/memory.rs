//! The flag that bounds the memory of a role.

use magnetar_common::memory;

/// Less than this does not hold the largest message on its way through a standalone.
const BYTES_MIN: u64 = 128 << 20;

/// See the module.
#[derive(Debug, clap::Args)]
#[group(id = "memory-bound")]
pub(super) struct Args {
    /// Memory that buffers, caches and the number of connections are sized for, e.g. 1GiB [default: the limit of the container,
    /// or the machine's memory]
    #[arg(long, value_parser = size, value_name = "SIZE")]
    memory: Option<u64>,
}

fn size(text: &str) -> Result<u64, String> {
    Some(super::units::bytes(text)?)
        .filter(|bytes| *bytes >= BYTES_MIN)
        .ok_or_else(|| "use 128MiB at least".into())
}

impl Args {
    /// Before anything is sized, and after logging has begun.
    pub(super) fn apply(&self) {
        self.memory.into_iter().for_each(memory::set_limit);
        if memory::limit() < memory::COMFORTABLE_BYTES {
            crate::allocator::release_large_buffers();
            let (mib, comfortable) = (memory::limit() >> 20, memory::COMFORTABLE_BYTES >> 20);
            tracing::warn!(
                "only {mib} MiB of memory: buffers and caches are smaller than usual; {comfortable} MiB are enough for all"
            );
        }
    }
}
