//! Builds the tests of the Kafka client `github.com/twmb/franz-go/pkg/kgo`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;

use super::client::{copy, output};
use super::go::go;
use super::suite::Suite;

const MODULE: &str = "github.com/twmb/franz-go@v1.22.3";

/// Builds the tests in `folder`, configured for the broker at `address`.
pub(crate) fn suite(folder: &Path, address: &str) -> Result<Suite> {
    let module: Value =
        serde_json::from_str(&output(go().args(["mod", "download", "-json", MODULE]).current_dir(folder))?)?;
    let source = copy(
        Path::new(module["Dir"].as_str().context("`go mod download` did not print the module's directory")?),
        folder,
    )?;
    let program = folder.join("tests");
    output(go().args(["test", "-c", "-o"]).arg(&program).arg("./pkg/kgo").current_dir(&source))?;
    let start = [
        &format!("KGO_SEEDS={address}"),
        "KGO_TEST_RF=1",
        "KGO_TEST_RECORDS=10000",
        &program.to_string_lossy(),
    ]
    .map(str::to_owned);
    let names = output(Command::new("env").args(&start).args(["-test.list", "^Test"]))?;
    Ok(Suite {
        program: "env".into(),
        folder: source.join("pkg/kgo"),
        tests: names.lines().filter(|name| name.starts_with("Test")).map(str::to_owned).collect(),
        arguments: Box::new(move |test| {
            [&start[..], &["-test.v".into(), format!("-test.run=^{test}$")]].concat()
        }),
        at_a_time: 8,
        limit: Duration::from_secs(120),
    })
}
