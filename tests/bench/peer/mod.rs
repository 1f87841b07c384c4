//! Implements `bench peer`, which compares a Magnetar bookie with Apache BookKeeper's on the same disk, in
//! the same run and with the same Java client. The main result is the server CPU time per add.
//!
//! The benchmark must not depend on how a server stores data. It knows only processes and addresses.

mod apache;
mod client;
mod report;
mod server;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use self::client::{Client, Load};
use self::server::Server;

const USAGE: &str =
    "usage: bench peer [--seconds N] [--rounds N] [--payload BYTES] [--in-flight N] [--v3] [--dir DIRECTORY]
  --seconds    duration of each load, and of the warm-up before it (default 10)
  --rounds     number of measured rounds, after one warm-up round (default 4)
  --payload    payload size of an entry in bytes (default 1024)
  --in-flight  number of adds that the client keeps in flight (default 1000)
  --v3         use protocol version 3 instead of 2
  --dir        data directory of the bookies (default: a temporary directory); about 30 GB are needed
Needs a JDK 17 or newer, and Maven unless MAGNETAR_JAVA points to the build of tests/run.
Set LONE_BOOKIE_BIN to use another bookie binary instead of building one.";

struct Settings {
    rounds: usize,
    load: Load,
    dir: Option<PathBuf>,
}

impl Settings {
    fn parse(arguments: &[String]) -> Result<Self> {
        let load = Load { version: "v2", payload_bytes: 1024, in_flight: 1000, seconds: 10 };
        let mut settings = Settings { rounds: 4, load, dir: None };
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().with_context(|| format!("{argument} needs a value\n{USAGE}"));
            match argument.as_str() {
                "--seconds" => settings.load.seconds = value()?.parse()?,
                "--rounds" => settings.rounds = value()?.parse()?,
                "--payload" => settings.load.payload_bytes = value()?.parse()?,
                "--in-flight" => settings.load.in_flight = value()?.parse()?,
                "--v3" => settings.load.version = "v3",
                "--dir" => settings.dir = Some(value()?.into()),
                _ => bail!("{USAGE}"),
            }
        }
        if settings.rounds == 0 {
            bail!("{USAGE}");
        }
        Ok(settings)
    }
}

/// Runs `bench peer` with these arguments.
pub(super) fn run(arguments: &[String]) -> Result<()> {
    let settings = Settings::parse(arguments)?;
    let binary = crate::server::packaged("magnetar-tests", "lone_bookie", "LONE_BOOKIE_BIN")?;
    let java = java()?;
    let scratch = match &settings.dir {
        Some(dir) => tempfile::tempdir_in(dir),
        None => tempfile::tempdir(),
    };
    let scratch = scratch.context("create the data directory")?;
    let zookeeper = apache::ZooKeeper::start(&java, scratch.path())?;
    let servers = [
        Server::ours(&binary, &scratch.path().join("ours"))?,
        zookeeper.bookie("Apache, sorted storage", "SortedLedgerStorage", &scratch.path().join("sorted"))?,
        zookeeper.bookie(
            "Apache, DbLedgerStorage",
            "storage.ldb.DbLedgerStorage",
            &scratch.path().join("db"),
        )?,
    ];
    let client = Client { java: &java, scratch: scratch.path() };
    // Round 0 warms up each server. The order is reversed in every other round, so that drift over time
    // affects all servers equally.
    let mut rounds = Vec::new();
    for round in 0..=settings.rounds {
        let mut order = servers.iter().collect::<Vec<_>>();
        if round % 2 == 1 {
            order.reverse();
        }
        for server in order {
            let outcome = client.run(&settings.load, server)?;
            eprintln!("round {round}: {}: {outcome:?}", server.name());
            if round > 0 {
                rounds.push((server.name(), outcome));
            }
        }
    }
    report::print(&settings.load, &servers.each_ref().map(Server::name), &rounds);
    Ok(())
}

/// Returns the directory of the Java client and BookKeeper's jars. Builds them as tests/run does, unless
/// MAGNETAR_JAVA is set.
fn java() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("MAGNETAR_JAVA") {
        return Ok(path.into());
    }
    let here = std::env::current_exe()?;
    let java =
        here.ancestors().nth(2).context("the bench executable must be in target/<profile>")?.join("java");
    let pom = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/java/pom.xml");
    let mut build = Command::new("mvn");
    build.args(["-B", "-q", "-f"]).arg(pom).arg(format!("-Dout={}", java.display())).arg("compile");
    if !build.status().context("run mvn")?.success() {
        bail!("Maven could not build the Java client");
    }
    Ok(java)
}
