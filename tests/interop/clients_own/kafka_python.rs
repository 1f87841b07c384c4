//! Fetches the integration tests of the Kafka client `kafka-python`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use super::client::output;
use super::suite::Suite;

const VERSION: &str = "3.0.13";
const NEEDS: &str = "pytest pytest-mock pytest-timeout lz4 python-snappy xxhash zstandard";

/// A stub for the module that starts brokers. The package does not ship it, but its tests import it even when
/// a broker is provided.
const SERVICE: &str =
    "from unittest.mock import Mock\nExternalService, SpawnedService = lambda *_: Mock(), None\n";

/// Fetches the tests into `folder`, configured for the broker at `address`.
pub(crate) fn suite(folder: &Path, address: &str) -> Result<Suite> {
    let source = format!("kafka_python-{VERSION}");
    if !folder.join(&source).exists() {
        for line in [
            "python3 -m venv venv".to_owned(),
            format!("venv/bin/pip install -q {NEEDS}"),
            format!("venv/bin/pip download -q --no-deps --no-binary kafka-python kafka-python=={VERSION}"),
            format!("tar xf {source}.tar.gz"),
        ] {
            output(Command::new("env").args(line.split(' ')).current_dir(folder))?;
        }
    }
    std::fs::write(folder.join(&source).join("test/__init__.py"), "")?;
    std::fs::write(folder.join(&source).join("test/service.py"), SERVICE)?;
    let python = folder.join("venv/bin/python").to_string_lossy().into_owned();
    let start = [
        &format!("KAFKA_URI=kafka://{address}"),
        "KAFKA_VERSION=4.0.0",
        "KAFKA_ROOT=.",
        "PYTHONPATH=../..",
        &python,
        "-m",
        "pytest",
        "-q",
        "--rootdir=.",
    ]
    .map(str::to_owned);
    let folder = folder.join(source).join("test/integration");
    let names = output(Command::new("env").args(&start).arg("--collect-only").current_dir(&folder))?;
    Ok(Suite {
        program: "env".into(),
        folder,
        tests: names.lines().filter(|line| line.contains(".py::")).map(str::to_owned).collect(),
        arguments: Box::new(move |test| [&start[..], &[test.to_owned()]].concat()),
        at_a_time: 4,
        limit: Duration::from_secs(90),
    })
}
