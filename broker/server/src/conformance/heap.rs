//! Runs a case in a process of its own with the memory of `--memory 128MiB`, and checks the peak of its heap.
//!
//! Nothing is subtracted from the heap. Besides the broker it holds the bookie, the metadata store, the clients, and the
//! buffers of the in-memory network, which are the kernel's in a real deployment. The allocator counts the requested
//! sizes, so its own overhead and the stacks are not included.

use std::pin::Pin;
use std::process::Command;

use magnetar_common::memory;
use peak_alloc::PeakAlloc;

use super::site::within_timeout;

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

const BUDGET_BYTES: usize = 128 << 20;
const HEAP_BYTES_MAX: usize = BUDGET_BYTES / 4 * 5;

/// The environment variable that marks the process which runs a single case.
const IS_ALONE: &str = "MAGNETAR_CONFORMANCE_ALONE";

/// Runs the test at this Rust path again in a new process, because the tests of one binary share their heap.
pub(super) async fn within_budget(test_path: &str, case: Pin<Box<dyn Future<Output = ()>>>) {
    if std::env::var_os(IS_ALONE).is_some() {
        memory::set_limit(BUDGET_BYTES as u64);
        within_timeout(case).await;
        assert_within_budget();
        return println!("peak heap: {} MiB", HEAP.peak_usage() >> 20);
    }
    let (_crate, name) = test_path.split_once("::").expect("a path");
    let mut command = Command::new(std::env::current_exe().expect("the test binary"));
    let output =
        command.args(["--exact", name, "--nocapture"]).env(IS_ALONE, "1").output().expect("a process");
    let printed = String::from_utf8_lossy(&output.stdout);
    print!("{printed}{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && printed.contains("peak heap"), "the case has failed in its process");
}

pub(super) fn assert_within_budget() {
    let peak = HEAP.peak_usage();
    assert!(peak <= HEAP_BYTES_MAX, "the heap has grown to {} MiB", peak >> 20);
}
