//! Builds the tests of `github.com/apache/pulsar-client-go`, in the version that `interop/go` uses.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use magnetar_tests::process::binary;
use magnetar_tests::role::Role;
use magnetar_tests::site::Site;
use serde_json::Value;

use super::client::{copy, output};
use super::suite::Suite;

const MODULE: &str = "github.com/apache/pulsar-client-go";

/// Timeout for one test. Some tests wait 30 s for a server that does not exist.
const TEST_TIMEOUT: Duration = Duration::from_secs(90);

/// Builds the tests in `folder`.
pub(crate) fn suite(folder: &Path) -> Result<Suite> {
    let ours = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/go");
    let printed = output(go().args(["mod", "download", "-json", MODULE]).current_dir(ours))?;
    let module: Value = serde_json::from_str(&printed)?;
    let source = module["Dir"].as_str().context("`go mod download` did not print the module's directory")?;
    let source = copy(Path::new(source), folder)?;
    let program = folder.join("tests");
    output(go().args(["test", "-c", "-o"]).arg(&program).arg("./pulsar").current_dir(&source))?;
    let names = output(Command::new(&program).args(["-test.list", "^Test"]))?;
    Ok(Suite {
        program,
        folder: source.join("pulsar"),
        tests: names.lines().map(str::to_owned).collect(),
        arguments: Box::new(|test| vec!["-test.v".into(), "-test.run".into(), format!("^{test}$")]),
        at_a_time: 8,
        limit: TEST_TIMEOUT,
    })
}

/// Starts a standalone with the certificates, secret, users and permissions that the module's own scripts
/// configure for Pulsar. `folder` is the directory of the module's tests.
pub(crate) fn serve(folder: &Path, data: &Path) -> Result<Role> {
    let files = folder.join("../integration-tests");
    let start = "standalone --advertise localhost --tls-cert certs/broker-cert.pem --tls-key certs/broker-key.pem \
        --tls-client-ca certs/cacert.pem --auth-tls --auth-token-secret tokens/secret.key --auth-passwords conf/.htpasswd \
        --superusers admin --anonymous-role anonymous --data-dir";
    let site = Site::local_with(&["-C", &files.to_string_lossy()]);
    let role = Role::start_at(&site, start.split(' ').chain([&*data.to_string_lossy()]))?;
    for line in [
        "tenants update public -r anonymous -c standalone",
        "tenants create private -c standalone",
        "namespaces create private/auth",
        "namespaces grant-permission private/auth --actions produce,consume --role token-principal",
    ] {
        output(
            site.command(binary())
                .args(["admin", "--token-file", "tokens/admin-token"])
                .args(line.split(' ')),
        )?;
    }
    Ok(role)
}

/// Returns a `go` command. It also searches the default installation directory, which is usually not in PATH.
pub(crate) fn go() -> Command {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/local/go/bin");
    let mut command = Command::new("go");
    command.env("PATH", path);
    command
}
