//! Builds the tests of Apache Pulsar's Java client. Upstream, they start a broker in their own process. A
//! class of the same name in `java/` starts a fresh standalone instead, for each test or test class.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use magnetar_tests::process::binary;

use super::client::output;
use super::suite::Suite;

/// The test classes that need little besides a client, relative to `org.apache.pulsar.client`.
const CLASSES: &str = include_str!("java/classes.txt");

/// Timeout for one test class. The slowest takes a third of it on two cores.
const CLASS_TIMEOUT: Duration = Duration::from_secs(600);

/// Builds the tests in `folder`.
pub(crate) fn suite(folder: &Path) -> Result<Suite> {
    let ours = Path::new(env!("CARGO_MANIFEST_DIR"));
    let pom = ours.join("interop/clients_own/java/pom.xml");
    let logging = ours.join("interop/java/log4j2.properties");
    output(Command::new("mvn").args(["-B", "-q", "-f"]).arg(pom).arg(out(folder)).arg("compile"))?;
    let options = [
        "-Xmx700m".to_owned(),
        "-XX:TieredStopAtLevel=1".to_owned(),
        "-XX:+UseSerialGC".to_owned(),
        format!("-Dlog4j2.configurationFile={}", logging.display()),
        format!("-Dmagnetar={}", binary().display()),
        "-cp".to_owned(),
        format!("{0}/classes:{0}/lib/*", folder.display()),
        "org.testng.TestNG".to_owned(),
        "-listener".to_owned(),
        "magnetar.Outcomes".to_owned(),
        "-usedefaultlisteners".to_owned(),
        "false".to_owned(),
        "-testclass".to_owned(),
    ];
    Ok(Suite {
        program: "java".into(),
        folder: folder.to_owned(),
        tests: CLASSES.split_whitespace().map(str::to_owned).collect(),
        arguments: Box::new(move |class| {
            options.iter().cloned().chain([format!("org.apache.pulsar.client.{class}")]).collect()
        }),
        at_a_time: 2,
        limit: CLASS_TIMEOUT,
    })
}

fn out(folder: &Path) -> String {
    format!("-Dout={}", folder.display())
}
