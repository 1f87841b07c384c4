//! Runs the unmodified test suites of official clients against a standalone, and compares the results with a
//! list of known failures and their reasons.
//!
//! Run it as `cargo run -p magnetar-tests --bin clients_own --
//! go`, or with `rust`, `java`, `franz-go` or `kafka-python`. It must never modify a test.

mod client;
mod franz_go;
mod go;
mod java;
mod kafka_python;
mod known;
mod rust;
mod suite;

use std::fs;

use anyhow::{Context, Result, bail};
use magnetar_tests::process::free_block;
use magnetar_tests::role::Role;

use self::known::KnownFailures;

const USAGE: &str = "usage: clients_own go|java|rust|franz-go|kafka-python [WORD …]
Runs the test suite of the named Pulsar or Kafka client. With WORDs, runs only the tests whose names contain one of them.
Fails if a test fails that is not listed in tests/interop/clients_own/LANGUAGE.txt. For Go and Rust, ports 6650, 6651, 8080 and 8443 must be free,
because their tests hard-code them.
Set MAGNETAR_BIN to use another magnetar binary.";

/// The list of known failures for each client.
const LISTS: [(&str, &str); 5] = [
    ("go", include_str!("go.txt")),
    ("java", include_str!("java.txt")),
    ("rust", include_str!("rust.txt")),
    ("franz-go", include_str!("franz-go.txt")),
    ("kafka-python", include_str!("kafka-python.txt")),
];

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some((language, words)) = arguments.split_first() else { bail!("{USAGE}") };
    let known = LISTS.iter().find(|(name, _)| name == language).context(USAGE)?.1.parse::<KnownFailures>()?;
    let folder = client::folder(language)?;
    let kafka_port = free_block(1)?.to_string();
    let mut suite = match language.as_str() {
        "franz-go" => franz_go::suite(&folder, &format!("127.0.0.1:{kafka_port}"))?,
        "kafka-python" => kafka_python::suite(&folder, &format!("127.0.0.1:{kafka_port}"))?,
        "go" => go::suite(&folder)?,
        "java" => java::suite(&folder)?,
        _ => rust::suite(&folder)?,
    };
    if !words.is_empty() {
        suite.tests.retain(|test| words.iter().any(|word| test.contains(word)));
    }
    let logs = folder.join("logs");
    fs::create_dir_all(&logs)?;
    let data = tempfile::tempdir().context("create the data directory")?;
    // The Java tests start their own standalone.
    let _standalone = match language.as_str() {
        "java" => None,
        "go" => Some(go::serve(&suite.folder, data.path())?),
        "rust" => Some(Role::start(["standalone", "--data-dir", &data.path().to_string_lossy()])?),
        _ => {
            let line = format!(
                "standalone --broker-port 0 --http-port 0 --kafka-port {kafka_port} --kafka-partitions 4 --data-dir"
            );
            Some(Role::start(line.split(' ').chain([&*data.path().to_string_lossy()]))?)
        }
    };
    let outcomes = suite.run(&known, &logs)?;
    match known.report(&outcomes) {
        0 => Ok(()),
        failed => bail!("{failed} tests failed unexpectedly; their logs are in {}", logs.display()),
    }
}
