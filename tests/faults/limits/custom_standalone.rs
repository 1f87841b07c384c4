//! Runs `magnetar standalone` with resource limits, environment variables and output streams that the test
//! chooses.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use magnetar_tests::process::binary;
use magnetar_tests::raw::Connection;
use magnetar_tests::{http, wait};
use rustix::process::{Pid, Signal, kill_process};

/// Timeout for a graceful shutdown on a busy machine.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the command for a standalone with one bookie on free ports. A shell runs `prelude` first, and then
/// replaces itself with the standalone.
pub(crate) fn standalone(prelude: &str, data_dir: &Path) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{prelude}\nexec \"$0\" \"$@\"")]).arg(binary());
    command.args(["standalone", "--bookies", "1", "--broker-port", "0", "--http-port", "0", "--data-dir"]);
    command.arg(data_dir).stdin(Stdio::null());
    command
}

/// A running standalone that was started from a custom command. Dropping it kills the process.
pub(crate) struct CustomStandalone {
    child: Child,
    broker: String,
    http: String,
}

impl CustomStandalone {
    /// Starts the command and waits for its ready line.
    pub(crate) fn start(mut command: Command) -> Result<Self> {
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let mut line = String::new();
        BufReader::new(child.stdout.take().context("its output")?).read_line(&mut line)?;
        let ready_field = |name: &str| {
            let value = line.split_whitespace().find_map(|word| word.strip_prefix(name));
            value.map(str::to_owned).with_context(|| format!("no {name} in the ready line: {line:?}"))
        };
        let addresses =
            ready_field("broker=pulsar://").and_then(|broker| Ok((broker, ready_field("http=")?)));
        match addresses {
            Ok((broker, http)) => Ok(Self { child, broker, http }),
            Err(error) => {
                child.kill()?;
                child.wait()?;
                Err(error)
            }
        }
    }

    /// Returns the `host:port` of the binary protocol.
    pub(crate) fn broker(&self) -> &str {
        &self.broker
    }

    /// Returns the URL of the admin REST API, `http://host:port`.
    pub(crate) fn http(&self) -> &str {
        &self.http
    }

    /// Takes the process's stderr. Fails unless the command piped it.
    pub(crate) fn stderr(&mut self) -> Result<impl BufRead + Send + use<>> {
        Ok(BufReader::new(self.child.stderr.take().context("a pipe for standard error")?))
    }

    /// Checks that a message can be published and that the health check passes.
    pub(crate) fn check_serving(&self) -> Result<()> {
        let mut client = Connection::connect(&self.broker)?;
        client.create_producer(1, "persistent://public/default/served")?;
        publish_one(&mut client)?;
        let health = http::get(&format!("{}/admin/v2/brokers/health", self.http))?;
        ensure!(health.status == 200, "health: {health:?}");
        Ok(())
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Waits for the process to exit and returns its status.
    pub(crate) fn ended(&mut self) -> ExitStatus {
        wait::until("the process exits", STOP_TIMEOUT, || self.child.try_wait().ok().flatten())
    }
}

impl Drop for CustomStandalone {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Publishes one message as producer 1, and waits for its receipt.
pub(crate) fn publish_one(client: &mut Connection) -> Result<()> {
    client.publish(1, 0, b"stored")?;
    client.expect_receipt()
}
