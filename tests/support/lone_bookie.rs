//! Runs one bookie as a process, in its production configuration but with its own file-based metadata store.
//! It serves clients that bring their own list of bookies, and benchmarks that need no other process.
//!
//! The Java suites, `bench bookie` and `bench peer` use it. It must not use settings that a user could not,
//! and it knows no ledgers, because the client keeps its metadata elsewhere. Every ledger therefore looks
//! like garbage, so garbage collection is configured never to delete anything.
//!
//! `lone_bookie DIR [PORT [JOURNAL_BYTES]]` listens on 127.0.0.1:PORT, or on any free port, and stores its
//! data in DIR/journal, DIR/ledgers and DIR/metadata. It prints one line when it is ready and shuts down
//! gracefully on SIGTERM. For tests that need many checkpoints, JOURNAL_BYTES is the journal size that
//! triggers one; the segment size is an eighth of it.
//!
//! If LONE_BOOKIE_TLS=FILES is set, the bookie accepts only TLS clients whose certificate is signed by
//! FILES/ca.pem. Its own certificate and key are FILES/bookie.pem and FILES/bookie.key.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use magnetar_bookie::{Bookie, Config};
use magnetar_common::metadata::EmbeddedStore;
use magnetar_common::net::tls::TlsConfig;
use magnetar_common::{Environment, runtime};
use tokio::signal::unix::{SignalKind, signal};

/// A garbage collection interval and grace period longer than any test or benchmark. A collection still runs
/// at every start, and the grace period keeps it from deleting ledgers.
const NO_COLLECTION: Duration = Duration::from_secs(30 * 24 * 3600);

fn main() -> Result<()> {
    runtime::Settings { threads: None, coalescing: Duration::from_micros(500) }.build()?.block_on(serve())
}

async fn serve() -> Result<()> {
    magnetar_common::telemetry::init();
    let mut arguments = std::env::args_os().skip(1);
    let dir = PathBuf::from(arguments.next().context("usage: lone_bookie DIR [PORT [JOURNAL_BYTES]]")?);
    let port = match arguments.next() {
        Some(port) => port.to_string_lossy().parse::<u16>().context("PORT")?,
        None => 0,
    };
    let journal_bytes = arguments.next().map(|bytes| bytes.to_string_lossy().parse::<u64>()).transpose();
    let journal_bytes = journal_bytes.context("JOURNAL_BYTES")?;
    let tls = std::env::var_os("LONE_BOOKIE_TLS").map(PathBuf::from).map(|files| TlsConfig {
        certificate: files.join("bookie.pem"),
        key: files.join("bookie.key"),
        client_ca: Some(files.join("ca.pem")),
    });
    let metadata = dir.join("metadata");
    std::fs::create_dir_all(&metadata)?;
    let metadata = EmbeddedStore::open(&metadata).context("metadata")?;
    let defaults = Config::new(dir.join("journal"), vec![dir.join("ledgers")]);
    let config = Config {
        journal_bytes: journal_bytes.unwrap_or(defaults.journal_bytes),
        segment_bytes: journal_bytes.map_or(defaults.segment_bytes, |bytes| bytes / 8),
        bind: SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
        gc_interval: NO_COLLECTION,
        gc_grace: NO_COLLECTION,
        tls_required: tls.is_some(),
        tls,
        ..defaults
    };
    let mut terminated = signal(SignalKind::terminate())?;
    let bookie = Bookie::start(config, Arc::new(metadata), Environment::system()).await?;
    println!("lone_bookie ready {}", bookie.local_addr());
    tokio::select! {
        _ = terminated.recv() => Ok(bookie.shutdown().await?),
        failure = bookie.failed() => Err(failure.into()),
    }
}
