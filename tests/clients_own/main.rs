//! Runs the tests that come with official clients, as they are, against a standalone, and compares the outcome with the list
//! of those that are known to fail, each with its reason.
//!
//! Run as `cargo run -p magnetar-tests --bin clients_own -- go`, or `rust`, `java`, `franz-go`, `kafka-python`. It must never change a test.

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

use self::known::Known;

const USAGE: &str = "usage: clients_own go|java|rust|franz-go|kafka-python [WORD …]
Runs the tests that come with Pulsar's official client of this language or with that client of Kafka, or those with one of the words in their names.
Fails if one fails that tests/clients_own/LANGUAGE.txt does not name. For Go and Rust ports 6650, 6651, 8080 and 8443 must be free: their
tests know no others.
MAGNETAR_BIN names a binary other than the one built here.";

/// What is known of the tests of each language.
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
    let known = LISTS.iter().find(|(name, _)| name == language).context(USAGE)?.1.parse::<Known>()?;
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
    let data = tempfile::tempdir().context("a directory for data")?;
    // Java's tests start their own.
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
        failed => bail!("{failed} tests failed that should pass; what they said is in {}", logs.display()),
    }
}
