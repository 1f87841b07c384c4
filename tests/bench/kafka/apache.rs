//! Fetches Apache Kafka's jars and builds the command line of its server.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

const POM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/kafka/pom.xml");
/// The JVM options of Kafka's distribution.
const SERVER_OPTIONS: &str =
    "-Xms1g -Xmx1g -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35";
/// An arbitrary cluster id: 16 bytes in Base64.
const CLUSTER_ID: &str = "bWFnbmV0YXItYmVuY2gtMQ";

/// When Kafka writes records to the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Durability {
    /// Kafka acknowledges records that are only in the page cache.
    AsShipped,
    SyncEachBatch,
}

pub(super) struct Apache {
    server: PathBuf,
}

impl Apache {
    pub(super) fn fetch() -> Result<Self> {
        Ok(Self { server: jars("kafka_2.13")? })
    }

    /// Formats the storage in `dir`, and returns the command that starts a broker. Its controller uses the port
    /// after `port`.
    pub(super) fn broker(&self, dir: &Path, port: u16, durability: Durability) -> Result<Command> {
        let controller = format!("127.0.0.1:{}", port + 1);
        let sync = if durability == Durability::SyncEachBatch { "log.flush.interval.messages=1" } else { "" };
        // The files of deleted topics are removed at once, so that they do not fill the disk.
        let settings = format!(
            "process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@{controller}\n\
             listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://{controller}\ncontroller.listener.names=CONTROLLER\n\
             log.dirs=data\noffsets.topic.replication.factor=1\ngroup.initial.rebalance.delay.ms=0\n\
             log.segment.delete.delay.ms=0\n{sync}\n"
        );
        let file = "server.properties";
        fs::write(dir.join(file), settings)?;
        let java = || {
            let mut command = Command::new("java");
            command.args(SERVER_OPTIONS.split(' ')).arg("-cp").arg(&self.server).current_dir(dir);
            command
        };
        let formatted =
            java().args(["kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", file]).output()?;
        ensure!(formatted.status.success(), "format the storage: {formatted:?}");
        let mut command = java();
        command.args(["kafka.Kafka", file]);
        Ok(command)
    }
}

/// Returns the class path of `artifact`. Fetches its jars with Maven into cargo's target directory, unless
/// they are already there.
fn jars(artifact: &str) -> Result<PathBuf> {
    let here = std::env::current_exe()?;
    let out =
        here.ancestors().nth(2).context("the bench executable must be in target/<profile>")?.join(artifact);
    let pom = fs::read(POM)?;
    if fs::read(out.join("fetched")).ok().as_ref() != Some(&pom) {
        let _ = fs::remove_dir_all(&out);
        let mut maven = Command::new("mvn");
        maven.args(["-B", "-q", "-f", POM, "dependency:copy-dependencies"]).stdout(std::io::stderr());
        maven.arg(format!("-Dartifact={artifact}")).arg(format!("-Dout={}", out.display()));
        ensure!(maven.status().context("run Maven (mvn)")?.success(), "Maven cannot fetch {artifact}");
        fs::write(out.join("fetched"), pom)?;
    }
    Ok(out.join("dependency/*"))
}
