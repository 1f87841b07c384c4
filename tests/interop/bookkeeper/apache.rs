//! Runs Apache BookKeeper's bookies and client as processes. They use Pulsar's metadata driver, so they share
//! an etcd with Magnetar.

use anyhow::{Context, Result, bail};
use magnetar_proto_base::ids::LedgerId;
use magnetar_tests::etcd::Etcd;
use magnetar_tests::{java, process, wait};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

/// Startup timeout, long enough for four JVMs that start at once on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(90);

const DRIVERS: &[&str] = &[
    "-Dbookkeeper.metadata.bookie.drivers=org.apache.pulsar.metadata.bookkeeper.PulsarMetadataBookieDriver",
    "-Dbookkeeper.metadata.client.drivers=org.apache.pulsar.metadata.bookkeeper.PulsarMetadataClientDriver",
];

/// The directory of the jars and the URI of the metadata store.
pub(crate) struct Java {
    dir: PathBuf,
    metadata: String,
}

impl Java {
    pub(crate) fn new(dir: PathBuf, etcd: &Etcd) -> Self {
        Self { dir, metadata: format!("metadata-store:etcd:http://{}", etcd.address()) }
    }

    /// Returns a `java` command with the metadata drivers configured. The caller adds the main class.
    pub(crate) fn command(&self, heap: &str) -> Command {
        let mut command = java::command(&self.dir, heap);
        command.args(DRIVERS);
        command
    }

    /// Initialises an empty BookKeeper cluster in the metadata store.
    pub(crate) fn init_cluster(&self, scratch: &Path) -> Result<()> {
        let conf = scratch.join("cluster.conf");
        fs::write(&conf, format!("metadataServiceUri={}\n", self.metadata))?;
        let log = scratch.join("initnewcluster.log");
        let mut command = self.command("-Xmx128m");
        command.args(["-Dmagnetar.log=warn", "org.apache.bookkeeper.bookie.BookieShell", "-conf"]);
        command.arg(&conf).arg("initnewcluster").stderr(File::create(&log)?);
        if !command.status().context("run BookieShell")?.success() {
            bail!("initnewcluster failed:\n{}", fs::read_to_string(log)?);
        }
        Ok(())
    }

    /// Starts a bookie in `dir` without waiting until it is ready.
    pub(crate) fn bookie(&self, dir: &Path) -> Result<Bookie> {
        self.bookie_with(dir, "")
    }

    /// Like [`bookie`](Self::bookie), but appends `more` to the configuration.
    pub(crate) fn bookie_with(&self, dir: &Path, more: &str) -> Result<Bookie> {
        let (port, _) = process::free_ports()?;
        fs::create_dir_all(dir)?;
        let conf = dir.join("bookie.conf");
        // By default, the bookie becomes read-only on a disk that is 95% full, however much space that leaves.
        let settings = format!(
            "metadataServiceUri={}\nbookiePort={port}\nallowLoopback=true\nadvertisedAddress=127.0.0.1\n\
             diskUsageThreshold=0.999\ndiskUsageWarnThreshold=0.999\ndiskUsageLwmThreshold=0.999\n\
             journalDirectories={1}/journal\nledgerDirectories={1}/ledgers\njournalPreAllocSizeMB=4\n{more}",
            self.metadata,
            dir.display()
        );
        fs::write(&conf, settings)?;
        let log = dir.join("log");
        let mut command = self.command("-Xmx192m");
        command.args(["-XX:MaxDirectMemorySize=256m", "-Dmagnetar.log=warn"]);
        command.args(["org.apache.bookkeeper.server.Main", "--conf"]).arg(&conf);
        let output = File::create(&log)?;
        let child = command.stdout(output.try_clone()?).stderr(output).spawn().context("start a bookie")?;
        Ok(Bookie { id: format!("127.0.0.1:{port}"), log, child })
    }

    /// Starts a client and waits until it is ready.
    pub(crate) fn client(&self) -> Result<Client> {
        let mut command = self.command("-Xmx256m");
        command.args(["magnetar.Main", "peer", &self.metadata, "v2"]);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("start a client")?;
        let commands = child.stdin.take().context("piped stdin")?;
        let answers = BufReader::new(child.stdout.take().context("piped stdout")?).lines();
        let mut client = Client { child, commands, answers };
        match client.answer()?.as_str() {
            "ready" => Ok(client),
            other => bail!("unexpected output from the client: {other:?}"),
        }
    }
}

/// An Apache bookie process. Dropping it kills the process.
pub(crate) struct Bookie {
    pub(crate) id: String,
    log: PathBuf,
    child: Child,
}

impl Bookie {
    /// Waits until the bookie accepts connections.
    pub(crate) fn ready(&mut self) -> Result<()> {
        let ended = wait::until("Apache's bookie", START_TIMEOUT, || {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Some(Some(status));
            }
            TcpStream::connect(&self.id).is_ok().then_some(None)
        });
        match ended {
            None => Ok(()),
            Some(status) => bail!("{status}:\n{}", fs::read_to_string(&self.log)?),
        }
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Bookie {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// Apache's client in a separate process; see `Peer.java`. Dropping it kills the process.
pub(crate) struct Client {
    child: Child,
    commands: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Client {
    /// Writes a ledger with `count` entries, and either closes it or leaves it open.
    pub(crate) fn write(&mut self, count: u64, close: bool) -> Result<LedgerId> {
        let id = self.ask(if close { "write" } else { "abandon" }, count, "ledger ")?;
        Ok(LedgerId(id.parse()?))
    }

    /// Returns whether a ledger that [`write`](Self::write) left open has been fenced since.
    pub(crate) fn is_fenced(&mut self, ledger: LedgerId) -> Result<bool> {
        Ok(self.ask("append", ledger.0, "")? == "fenced")
    }

    /// Recovers a ledger, verifies all its entries and returns the id of the last one.
    pub(crate) fn read(&mut self, ledger: LedgerId) -> Result<u64> {
        Ok(self.ask("read", ledger.0, "last ")?.parse()?)
    }

    /// Verifies the entries that are readable without recovery, and returns the id of the last one.
    pub(crate) fn read_without_recovery(&mut self, ledger: LedgerId) -> Result<u64> {
        Ok(self.ask("look", ledger.0, "last ")?.parse()?)
    }

    fn ask(&mut self, command: &str, number: u64, expected: &str) -> Result<String> {
        writeln!(self.commands, "{command} {number}")?;
        self.commands.flush()?;
        let answer = self.answer()?;
        let rest = answer.strip_prefix(expected).map(str::to_owned);
        rest.with_context(|| format!("{command} {number}: {answer}"))
    }

    fn answer(&mut self) -> Result<String> {
        match self.answers.next() {
            Some(line) => Ok(line?),
            None => bail!("Apache's client ended: {}", self.child.wait()?),
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
