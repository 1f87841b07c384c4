//! Tunes the system's allocator for a process with little memory.
//!
//! After glibc has freed a large buffer, it keeps up to 64 MiB of freed memory for each thread. The threads that convert large
//! batches would then hold more than a small `--memory` allows, although nothing uses it.

#![allow(unsafe_code, reason = "glibc has no other interface for these settings at run time")]

/// Makes the allocator return buffers that are larger than a message to the system when they are freed.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub(crate) fn release_large_buffers() {
    /// Every message of the default maximum size is below this, and so causes no page faults for a fresh buffer.
    const LARGE_BYTES: libc::c_int = 6 << 20;

    for (setting, bytes) in [(libc::M_MMAP_THRESHOLD, LARGE_BYTES), (libc::M_TRIM_THRESHOLD, 2 * LARGE_BYTES)]
    {
        // SAFETY: the call takes two integers and no pointer. It changes a threshold that glibc itself changes while other
        // threads allocate, and allocation is correct with either value. If the call fails, the old threshold stays.
        unsafe { libc::mallopt(setting, bytes) };
    }
}

/// Other C libraries do not keep large buffers.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(crate) fn release_large_buffers() {}
