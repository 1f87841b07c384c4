//! Fetches Apache Kafka's jars and builds the command lines of its server and tools.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

const POM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/kafka/pom.xml");
/// The JVM options of Kafka's distribution.
const SERVER_OPTIONS: &str =
    "-Xms1g -Xmx1g -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35";
/// An arbitrary cluster id: 16 bytes in Base64.
const CLUSTER_ID: &str = "bWFnbmV0YXItYmVuY2gtMQ";

pub(super) struct Apache {
    server: PathBuf,
    tools: PathBuf,
}

impl Apache {
    pub(super) fn fetch() -> Result<Self> {
        Ok(Self { server: jars("kafka_2.13")?, tools: jars("kafka-tools")? })
    }

    /// Returns the command for a Kafka tool. The JVM's optimising compiler is disabled because it would
    /// occupy a core for a whole turn.
    pub(super) fn tool(&self, name: &str, line: &str) -> Command {
        let mut command = Command::new("java");
        command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp"]).arg(&self.tools);
        command.arg(format!("org.apache.kafka.tools.{name}")).args(line.split(' ')).stderr(Stdio::null());
        command
    }

    /// Formats the storage of node 0, 1 or 2 in `dir`, and returns the command that starts the node. The
    /// three client ports start at `first`, followed by the three controller ports.
    pub(super) fn broker(&self, dir: &Path, node: u16, first: u16) -> Result<Command> {
        let voters = [0, 1, 2].map(|node| format!("{node}@127.0.0.1:{}", first + 3 + node)).join(",");
        let settings = format!(
            "process.roles=broker,controller\nnode.id={node}\ncontroller.quorum.voters={voters}\n\
             listeners=PLAINTEXT://127.0.0.1:{},CONTROLLER://127.0.0.1:{}\ncontroller.listener.names=CONTROLLER\n\
             log.dirs=data-{node}\nlog.flush.interval.messages=1\nmin.insync.replicas=2\n\
             offsets.topic.num.partitions=3\ngroup.initial.rebalance.delay.ms=0\n",
            first + node,
            first + 3 + node,
        );
        let file = format!("{node}.properties");
        fs::write(dir.join(&file), settings)?;
        let java = || {
            let mut command = Command::new("java");
            command.args(SERVER_OPTIONS.split(' ')).arg("-cp").arg(&self.server).current_dir(dir);
            command
        };
        let formatted =
            java().args(["kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", &file]).output()?;
        ensure!(formatted.status.success(), "format node {node}: {formatted:?}");
        let mut command = java();
        command.args(["kafka.Kafka", &file]);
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
