//! Implements `bench fanout`, which measures the cost of consumers:
//! - whether they keep up with producers,
//! - the cost of an additional subscription, compared with a plain copy of its bytes over loopback,
//! - Key_Shared compared with Shared,
//! - the memory per producer, consumer, subscription and topic.
//!
//! The servers are separate processes. The clients run in this process, except for `magnetar perf`.

mod bare;
mod copies;
mod memory;
mod sharing;

use anyhow::{Context, Result, bail};

use crate::load::Load;
use crate::server::{self, Server};

const USAGE: &str = "usage: bench fanout [keep-up] [copies] [sharing] [memory]   (default: all parts)
The memory part needs etcd in PATH or in MAGNETAR_ETCD. Set MAGNETAR_BIN to use another magnetar binary.";

const SECONDS: u64 = 10;
/// Maximum number of messages without a receipt.
const WINDOW: u64 = 1_000;

/// Runs `bench fanout` with these arguments.
pub(super) fn run(arguments: &[String]) -> Result<()> {
    let named: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let parts = ["keep-up", "copies", "sharing", "memory"];
    if named.iter().any(|name| !parts.contains(name)) {
        bail!("{USAGE}");
    }
    let is_wanted = |part: &str| named.is_empty() || named.contains(&part);
    let binary = server::build()?;
    let scratch = tempfile::tempdir().context("create the data directory")?;
    if parts[..3].iter().any(|part| is_wanted(part)) {
        let (mut server, _) = Server::start(&binary, &scratch.path().join("data"))?;
        if is_wanted("keep-up") {
            keep_up(&binary, &server)?;
        }
        if is_wanted("copies") {
            copies::run(&server)?;
        }
        if is_wanted("sharing") {
            sharing::run(&server)?;
        }
        server.stop()?;
    }
    if is_wanted("memory") {
        memory::run()?;
    }
    Ok(())
}

fn keep_up(binary: &std::path::Path, server: &Server) -> Result<()> {
    println!(
        "| 128-byte messages, unbatched, flat-out | in, msg/s | out, msg/s | server CPU-s per 10^6 |\n|---|---|---|---|"
    );
    for (name, producers) in [("1 producer", 1), ("100 producers", 100)] {
        let load = Load { name, rate: None, batching: false, size: 128, producers };
        load.run(binary, server, 2, "warm-up")?;
        let found = load.run(binary, server, SECONDS, "load")?;
        println!(
            "| {name} | {:.0} | {:.0} | {:.1} |",
            found.publish.messages_per_second,
            found.end_to_end.messages_per_second,
            found.cpu_seconds_per_million
        );
    }
    println!();
    Ok(())
}

fn address(server: &Server) -> &str {
    server.service_url().trim_start_matches("pulsar://")
}
