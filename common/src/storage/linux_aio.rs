//! Implements [`AsyncWriter`] with the asynchronous I/O of Linux (`io_submit`).
//!
//! It costs as much CPU time as io_uring for this job, and container runtimes allow it by default. The kernel reports
//! the end of a write through an eventfd, which wakes whichever worker thread is waiting for sockets.

#![allow(unsafe_code, reason = "the C library has no wrappers for these system calls")]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use futures::{StreamExt, stream};
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::ReadWriteFlags;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::{AlignedBuffer, AsyncWriter, Completions, File, WriteOutcome};

const IOCB_CMD_PWRITE: u16 = 1;
const IOCB_FLAG_RESFD: u32 = 1;

/// The kernel's `struct iocb` on a little-endian machine.
#[derive(Default)]
#[repr(C)]
struct ControlBlock {
    data: u64,
    key: u32,
    rw_flags: u32,
    opcode: u16,
    priority: i16,
    descriptor: u32,
    buffer: u64,
    length: u64,
    offset: u64,
    reserved: u64,
    flags: u32,
    eventfd: u32,
}

/// The kernel's `struct io_event`.
#[derive(Default)]
#[repr(C)]
struct Event {
    data: u64,
    control_block: u64,
    result: i64,
    second_result: i64,
}

const _: () = assert!(size_of::<ControlBlock>() == 64 && size_of::<Event>() == 32);

struct LinuxAio {
    context: libc::c_ulong,
    eventfd: Arc<OwnedFd>,
    write: Option<Write>,
}

/// A write that has been started and not finished.
struct Write {
    /// The kernel reads this buffer until it has reported the end of the write.
    bytes: AlignedBuffer,
    is_submitted: bool,
}

/// Creates a writer, and registers its completions with the current tokio runtime.
pub(super) fn open() -> io::Result<(Box<dyn AsyncWriter>, Completions)> {
    if cfg!(target_endian = "big") {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let eventfd = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
    // SAFETY: the registration owns a reference to the descriptor, which therefore stays open and the same.
    let registered = unsafe { AsyncFd::register_with_interest(Arc::clone(&eventfd), Interest::READABLE) }?;
    let mut context: libc::c_ulong = 0;
    // SAFETY: the kernel writes one `c_ulong` to the pointer, which is valid during the call.
    if unsafe { libc::syscall(libc::SYS_io_setup, 1 as libc::c_long, &raw mut context) } < 0 {
        return Err(io::Error::last_os_error());
    }
    // Tokio's registration is edge-triggered, and each completion is an edge. The counter therefore needs no read.
    let completions = stream::unfold(registered, |registered| async {
        registered.readable().await.ok()?.clear_ready();
        Some(((), registered))
    });
    Ok((Box::new(LinuxAio { context, eventfd, write: None }), completions.boxed()))
}

impl LinuxAio {
    /// Returns whether the kernel has accepted the write.
    fn submit(&mut self, file: &dyn File, bytes: AlignedBuffer, offset: u64) -> bool {
        let write = self.write.insert(Write { bytes, is_submitted: false });
        // The kernel performs a write through the page cache within the call, which would block.
        let Some(descriptor) = file.descriptor().filter(|_| file.is_direct()) else { return false };
        // gVisor's `io_submit` ignores `RWF_DSYNC` and reports success, but its `pwritev2` refuses the flag. The answer
        // depends on the file system, so each file must have shown that it accepts the flag.
        if !file.has_accepted_sync_flag() {
            return false;
        }
        let mut block = ControlBlock {
            rw_flags: (ReadWriteFlags::DSYNC | ReadWriteFlags::NOWAIT).bits(),
            opcode: IOCB_CMD_PWRITE,
            descriptor: descriptor.as_raw_fd().cast_unsigned(),
            buffer: write.bytes.as_ptr().expose_provenance() as u64,
            length: write.bytes.len() as u64,
            offset,
            flags: IOCB_FLAG_RESFD,
            eventfd: self.eventfd.as_raw_fd().cast_unsigned(),
            ..ControlBlock::default()
        };
        let mut blocks = [&raw mut block];
        // SAFETY: the kernel uses the control block only during the call, and takes its own references to both
        // descriptors. It reads the buffer until it reports the event. The buffer's memory does not move, and
        // `self.write` keeps it unchanged until `take_ended` has the event or `drop` has waited for the write.
        let submitted = unsafe {
            libc::syscall(libc::SYS_io_submit, self.context, 1 as libc::c_long, blocks.as_mut_ptr())
        };
        write.is_submitted = submitted == 1;
        write.is_submitted
    }

    /// Takes the write if at least `events_min` events have arrived, for which the call blocks.
    fn take_ended(&mut self, events_min: libc::c_long) -> Option<(WriteOutcome, AlignedBuffer)> {
        let write = self.write.as_ref().expect("a write has been started");
        let outcome = if write.is_submitted {
            outcome_of(self.next_result(events_min)?, write.bytes.len())
        } else {
            WriteOutcome::Declined
        };
        Some((outcome, self.write.take()?.bytes))
    }

    fn next_result(&self, events_min: libc::c_long) -> Option<i64> {
        let mut event = Event::default();
        let events_max: libc::c_long = 1;
        let no_timeout = std::ptr::null::<libc::timespec>();
        // SAFETY: the kernel writes at most one event to the pointer, which is valid during the call.
        let events = unsafe {
            libc::syscall(
                libc::SYS_io_getevents,
                self.context,
                events_min,
                events_max,
                &raw mut event,
                no_timeout,
            )
        };
        if events < 0 {
            let error = io::Error::last_os_error();
            assert_eq!(error.kind(), io::ErrorKind::Interrupted, "could not wait for a write: {error}");
        }
        (events == 1).then_some(event.result)
    }
}

/// Interprets the result of a write of `length` bytes, which is a byte count or a negated error number.
fn outcome_of(result: i64, length: usize) -> WriteOutcome {
    if let Ok(written) = usize::try_from(result) {
        return if written == length { WriteOutcome::Durable } else { WriteOutcome::Declined };
    }
    match i32::try_from(-result).unwrap_or(libc::EIO) {
        libc::EAGAIN | libc::EOPNOTSUPP => WriteOutcome::Declined,
        code => WriteOutcome::Failed(io::Error::from_raw_os_error(code)),
    }
}

impl AsyncWriter for LinuxAio {
    fn start(&mut self, file: Arc<dyn File>, bytes: AlignedBuffer, offset: u64) {
        assert!(self.write.is_none(), "the previous write must have been finished");
        if !self.submit(&*file, bytes, offset) {
            // The write fails only if the counter overflows.
            let _ = rustix::io::write(&*self.eventfd, &1_u64.to_ne_bytes());
        }
    }

    fn try_finish(&mut self) -> Option<(WriteOutcome, AlignedBuffer)> {
        self.take_ended(0)
    }

    fn finish(&mut self) -> (WriteOutcome, AlignedBuffer) {
        loop {
            if let Some(ended) = self.take_ended(1) {
                return ended;
            }
        }
    }
}

impl Drop for LinuxAio {
    fn drop(&mut self) {
        // SAFETY: the call takes no pointer. It returns once the write has ended, and the buffer is freed afterwards.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.context) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{ALIGNMENT, RealStorage, Storage};

    fn block(fill: u8) -> AlignedBuffer {
        let mut bytes = AlignedBuffer::default();
        bytes.extend_from_slice(&[fill; ALIGNMENT]);
        bytes
    }

    #[tokio::test]
    async fn each_write_is_announced_and_is_in_the_file_unless_it_was_declined() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let file = RealStorage.create_direct(&path).unwrap();
        file.write_durably_at(&block(0), 0).unwrap();
        let (mut writer, mut completions) = open().unwrap();
        for fill in 1..20 {
            writer.start(file.clone(), block(fill), 0);
            let (outcome, bytes) = loop {
                match writer.try_finish() {
                    Some(ended) => break ended,
                    None => completions.next().await.unwrap(),
                }
            };
            match outcome {
                WriteOutcome::Durable => {}
                WriteOutcome::Declined => file.write_durably_at(&bytes, 0).unwrap(),
                WriteOutcome::Failed(error) => panic!("{error}"),
            }
            let mut stored = block(0);
            file.read_exact_at(&mut stored, 0).unwrap();
            assert!(*stored == *block(fill));
        }
    }

    #[tokio::test]
    async fn a_write_through_the_page_cache_is_declined() {
        let (mut writer, mut completions) = open().unwrap();
        let file = Arc::new(tempfile::tempfile().unwrap());
        writer.start(file.clone(), block(1), 0);
        completions.next().await.unwrap();
        assert!(matches!(writer.finish().0, WriteOutcome::Declined));
        assert_eq!(File::len(&*file).unwrap(), 0);
    }

    #[test]
    fn only_a_whole_write_is_durable_and_an_error_is_never_retried() {
        assert!(matches!(outcome_of(8192, 8192), WriteOutcome::Durable));
        for result in [0, 4096, -i64::from(libc::EAGAIN)] {
            assert!(matches!(outcome_of(result, 8192), WriteOutcome::Declined));
        }
        for code in [libc::EIO, libc::ENOSPC, libc::EINVAL] {
            assert!(matches!(outcome_of(-i64::from(code), 8192), WriteOutcome::Failed(_)));
        }
    }
}
