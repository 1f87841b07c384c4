//! Implements `bench ledger`, which measures the CPU time that the client and three bookies spend on appends
//! to one replicated ledger.
//!
//! This process is the client, and runs only the ledger client and an append loop. The bookies are separate
//! processes. The benchmark must never copy a payload, because it is meant to show that the write path copies
//! none.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use magnetar_common::Environment;
use magnetar_common::bookies::{ServiceInfo, register};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::metadata::{MemoryStore, SharedMetadata};
use magnetar_common::pools::PoolName;
use magnetar_ledger::{Client, ClientConfig, Event, LedgerOptions, Writer};
use magnetar_proto_bookkeeper::BookieId;

use magnetar_tests::usage;

const USAGE: &str =
    "usage: bench ledger [--seconds N] [--rounds N] [--payload BYTES] [--in-flight N] [--dir DIRECTORY]
  --seconds    how long each round lasts after a warm-up of 2 s (default 10)
  --rounds     number of rounds; the median is printed (default 5)
  --payload    payload size of an entry in bytes (default 1024)
  --in-flight  maximum number of unacknowledged entries (default 2000)
  --dir        data directory of the bookies (default: a temporary directory)
Set LONE_BOOKIE_BIN to use another bookie binary instead of building one.";

const BOOKIES: usize = 3;
const WARMUP: Duration = Duration::from_secs(2);
const LEASE: Duration = Duration::from_secs(24 * 3600);

struct Settings {
    span: Duration,
    rounds: usize,
    payload_bytes: usize,
    in_flight: u64,
    dir: Option<String>,
}

/// The result of one round. `client` and `bookies` are CPU seconds per million entries.
#[derive(Clone, Copy, Debug)]
struct Round {
    entries_per_second: f64,
    client: f64,
    bookies: f64,
}

/// Runs `bench ledger` with these arguments.
pub(super) fn run(arguments: &[String]) -> Result<()> {
    let settings = parse(arguments)?;
    let binary = crate::server::packaged("magnetar-tests", "lone_bookie", "LONE_BOOKIE_BIN")?;
    let scratch = match &settings.dir {
        Some(dir) => tempfile::tempdir_in(dir),
        None => tempfile::tempdir(),
    };
    let scratch = scratch.context("create the data directory")?;
    let start = |number: usize| Bookie::start(&binary, &scratch.path().join(format!("bookie-{number}")));
    let bookies = (0..BOOKIES).map(start).collect::<Result<Vec<_>>>()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let rounds = runtime.block_on(measure(&settings, &bookies))?;
    print(&settings, &rounds);
    Ok(())
}

fn parse(arguments: &[String]) -> Result<Settings> {
    let mut settings = Settings {
        span: Duration::from_secs(10),
        rounds: 5,
        payload_bytes: 1024,
        in_flight: 2_000,
        dir: None,
    };
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().with_context(|| format!("{argument} needs a value\n{USAGE}"));
        match argument.as_str() {
            "--seconds" => settings.span = Duration::from_secs(value()?.parse()?),
            "--rounds" => settings.rounds = value()?.parse()?,
            "--payload" => settings.payload_bytes = value()?.parse()?,
            "--in-flight" => settings.in_flight = value()?.parse()?,
            "--dir" => settings.dir = Some(value()?.clone()),
            _ => bail!("{USAGE}"),
        }
    }
    if settings.rounds == 0 || settings.in_flight == 0 {
        bail!("{USAGE}");
    }
    Ok(settings)
}

async fn measure(settings: &Settings, bookies: &[Bookie]) -> Result<Vec<Round>> {
    let metadata: SharedMetadata = Arc::new(MemoryStore::new());
    let lease = metadata.grant_lease(LEASE).await?;
    for bookie in bookies {
        let (host, port) = bookie.address.rsplit_once(':').context("host:port")?;
        let info = ServiceInfo {
            host: host.to_owned(),
            port: port.parse()?,
            tls: false,
            rack: None,
            pool: PoolName::default(),
        };
        register(&metadata, &BookieId::new(&bookie.address)?, &info, lease.id()).await?;
    }
    let client = Client::new(metadata, Environment::system(), ClientConfig::default()).await?;
    let mut rounds = Vec::new();
    for number in 0..settings.rounds {
        let mut writer = client.create(options()).await?;
        // The payloads alternate, because the client computes the checksum of a repeated one only once.
        let payloads = [7, 8].map(|byte| Bytes::from(vec![byte; settings.payload_bytes]));
        append(&mut writer, &payloads, settings.in_flight, WARMUP).await?;
        let before = Cpu::of(bookies)?;
        let clock = SystemClock::default();
        let entries = append(&mut writer, &payloads, settings.in_flight, settings.span).await?;
        let took = clock.now();
        let after = Cpu::of(bookies)?;
        let per_million = |seconds: f64| seconds * 1e6 / entries as f64;
        let round = Round {
            entries_per_second: entries as f64 / took.as_secs_f64(),
            client: per_million(after.client - before.client),
            bookies: per_million(after.bookies - before.bookies),
        };
        eprintln!("round {number}: {round:?}");
        rounds.push(round);
        writer.close().await?;
    }
    Ok(rounds)
}

fn options() -> LedgerOptions {
    LedgerOptions {
        ensemble: 3,
        write_quorum: 3,
        ack_quorum: 2,
        password: Bytes::new(),
        custom: BTreeMap::new(),
    }
}

/// Appends entries for `span` and returns the number that were acknowledged.
async fn append(writer: &mut Writer, payloads: &[Bytes; 2], in_flight: u64, span: Duration) -> Result<u64> {
    let clock = SystemClock::default();
    let pushed = |writer: &Writer| writer.last_add_pushed().map_or(0, |last| last.0 + 1);
    let first = pushed(writer);
    let mut confirmed = first;
    while clock.now() < span || confirmed < pushed(writer) {
        while clock.now() < span && pushed(writer) - confirmed < in_flight {
            let payload = payloads[(pushed(writer) % 2) as usize].clone();
            writer.append(payload)?;
        }
        match writer.next().await {
            Event::Confirmed { last } => confirmed = last.0 + 1,
            Event::Failed(error) => bail!("{error}"),
        }
    }
    Ok(confirmed - first)
}

/// The CPU seconds that the client and the bookies have used so far.
struct Cpu {
    client: f64,
    bookies: f64,
}

impl Cpu {
    fn of(bookies: &[Bookie]) -> Result<Self> {
        let seconds = bookies.iter().map(|bookie| usage::cpu_seconds(bookie.child.id()));
        let bookies = seconds.sum::<Result<f64>>()?;
        Ok(Self { client: usage::cpu_seconds(std::process::id())?, bookies })
    }
}

/// A bookie process. Dropping it kills the process, because its data is not needed afterwards.
struct Bookie {
    child: Child,
    address: String,
}

impl Bookie {
    fn start(binary: &Path, dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir)?;
        let log = File::create(dir.with_extension("log"))?;
        let mut command = Command::new(binary);
        let mut child =
            command.arg(dir).stdout(Stdio::piped()).stderr(log).spawn().context("start a bookie")?;
        let mut line = String::new();
        BufReader::new(child.stdout.take().context("piped stdout")?).read_line(&mut line)?;
        let address = line.trim().rsplit(' ').next().filter(|_| line.contains(" ready "));
        let address = address.with_context(|| format!("a bookie did not start: {line:?}"))?.to_owned();
        Ok(Self { child, address })
    }
}

impl Drop for Bookie {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn print(settings: &Settings, rounds: &[Round]) {
    let median = |of: &dyn Fn(&Round) -> f64| {
        let mut values: Vec<f64> = rounds.iter().map(of).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    println!(
        "| one ledger 3/3/2, {} B entries, {} in flight | entries/s | CPU-s per 10^6: client | three bookies | together |\n\
         |---|---|---|---|---|\n| median of {} rounds | {:.0} | {:.2} | {:.2} | {:.2} |",
        settings.payload_bytes,
        settings.in_flight,
        rounds.len(),
        median(&|round| round.entries_per_second),
        median(&|round| round.client),
        median(&|round| round.bookies),
        median(&|round| round.client + round.bookies),
    );
}
