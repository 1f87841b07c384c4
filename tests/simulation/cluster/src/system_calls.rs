//! Replaces the C library's `clock_gettime` and `getrandom` in this executable.
//!
//! Magnetar reads time and randomness through the traits of `magnetar-common`, but its dependencies do not. Tokio's
//! timers read the monotonic clock. The order of a `HashMap` and the branch that `select!` tries first come from the
//! kernel's random source. Both functions call the kernel until [`take_over`] has been called.

#![expect(unsafe_code, reason = "the C library's functions are replaced by symbol name")]

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use libc::{c_int, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};
use magnetar_common::random::{Random, SeededRandom};

/// The wall clock at the start of a simulation: 2026-01-01.
pub(crate) const START_UNIX: Duration = Duration::from_secs(1_767_225_600);

static RANDOM: OnceLock<SeededRandom> = OnceLock::new();
static NOW_NANOS: AtomicU64 = AtomicU64::new(0);

/// Makes time and randomness deterministic for the rest of the process.
pub(crate) fn take_over(seed: u64) {
    assert!(RANDOM.set(SeededRandom::new(seed)).is_ok(), "a process runs one simulation");
}

/// Returns the simulated time since the start.
pub(crate) fn now() -> Duration {
    Duration::from_nanos(NOW_NANOS.load(Ordering::Relaxed))
}

/// Moves the simulated time forward to `time`.
pub(crate) fn advance_to(time: Duration) {
    NOW_NANOS.fetch_max(time.as_nanos() as u64, Ordering::Relaxed);
}

/// # Safety
/// `time` must be valid for writing, as the C library requires.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if RANDOM.get().is_none() {
        // SAFETY: The system call has the same contract as this function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    }
    let now = START_UNIX + now();
    // SAFETY: The caller guarantees that `time` is valid for writing.
    unsafe { time.write(timespec { tv_sec: now.as_secs() as _, tv_nsec: now.subsec_nanos().into() }) };
    0
}

/// # Safety
/// `buffer` must be valid for writing `length` bytes, as the C library requires.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    let Some(random) = RANDOM.get() else {
        // SAFETY: The system call has the same contract as this function.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as ssize_t;
    };
    for index in 0..length {
        // SAFETY: `index` is below `length`, and the caller guarantees that many writable bytes.
        unsafe { buffer.cast::<u8>().add(index).write(random.next_u64() as u8) };
    }
    length as ssize_t
}
