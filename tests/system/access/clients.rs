//! Tests the official clients and `pulsar-admin` over TLS, with each kind of credentials and with invalid
//! ones.
//!
//! Each client program runs in the directory of the credentials and takes `URL TOPIC LOGIN...`. For each
//! login it sends a message to itself and prints `LOGIN: ok` or the error. The login `renewed` uses tokens
//! that expire after a few seconds, and continues until the third token has been requested.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};
use futures::TryStreamExt;
use magnetar_tests::java;
use magnetar_tests::process::binary;
use magnetar_tests::secured::{Secured, TOPIC};
use pulsar::{Authentication, Pulsar, TokioExecutor};

use super::{STEP_TIMEOUT, assert_refused};

fn log_in(client: &str, program: Option<Command>) -> Result<()> {
    let Some(mut program) = program else {
        println!("SKIPPED interop access/{client}: it is not built (run tests/run)");
        return Ok(());
    };
    let mut broker = Secured::start()?;
    let create = "token create namespace --key secret.key --algorithm HS256 --expires-in 5s";
    fs::write(broker.secrets.path("new-token"), format!("'{}' {create}", binary().display()))?;
    let logins = [
        ("namespace.jwt", "ok"),
        ("namespace.pem", "ok"),
        ("password", "ok"),
        ("renewed", "ok"),
        ("forged.jwt", "Authentication"),
        ("other.jwt", "Authorization"),
    ];
    program.args([broker.url("broker-tls"), TOPIC]).args(logins.map(|(login, _)| login));
    let output = program.current_dir(broker.secrets.path("")).output()?;
    let printed = String::from_utf8(output.stdout)?;
    let errors = String::from_utf8_lossy(&output.stderr);
    for (login, expected) in logins {
        let outcome =
            printed.lines().find_map(|line| line.strip_prefix(&format!("{login}: "))).unwrap_or_default();
        let is_right = if expected == "ok" { outcome == "ok" } else { outcome.contains(expected) };
        assert!(is_right, "{login}:\n{printed}{errors}");
    }
    broker.process.terminate(STEP_TIMEOUT)?;
    // No connection may be closed because its credentials expired or their renewal was rejected.
    for text in ["closing a client's session", "renewed credentials were rejected"] {
        assert_eq!(broker.process.log().iter().find(|line| line.contains(text)), None);
    }
    println!("{printed}RAN interop access/{client}");
    Ok(())
}

fn with(mut program: Command, word: &str) -> Command {
    program.arg(word);
    program
}

#[test]
fn the_python_client_logs_in() -> Result<()> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/python/logins.py");
    log_in("python", std::env::var_os("MAGNETAR_PYTHON").map(|python| with(Command::new(python), script)))
}

#[test]
fn the_java_client_logs_in() -> Result<()> {
    log_in(
        "java",
        java::built().ok().map(|built| with(java::command(&built, "-Xmx256m"), "magnetar.pulsar.Logins")),
    )
}

#[test]
fn the_go_client_logs_in() -> Result<()> {
    log_in("go", std::env::var_os("MAGNETAR_GO").map(|program| with(Command::new(program), "logins")))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rust_client_logs_in() -> Result<()> {
    let broker = Secured::start()?;
    let exchange = async |token: &str| {
        let data = fs::read(broker.secrets.path(token))?;
        let client = Pulsar::builder(broker.url("broker-tls"), TokioExecutor)
            .with_certificate_chain_file(broker.secrets.path("ca.pem"))?
            .with_auth(Authentication { name: "token".into(), data })
            .build()
            .await?;
        let mut consumer = client.consumer().with_topic(TOPIC).build::<String>().await?;
        client.send(TOPIC, "paid").await?.await?;
        anyhow::Ok(consumer.try_next().await?.context("a message")?.payload.data)
    };
    assert_eq!(exchange("namespace.jwt").await?, b"paid");
    assert_refused(exchange("forged.jwt").await, "AuthenticationError");
    assert_refused(exchange("other.jwt").await, "AuthorizationError");
    Ok(())
}

#[test]
fn pulsar_admin_logs_in() -> Result<()> {
    let Ok(built) = java::built().inspect_err(|why| println!("SKIPPED interop access/pulsar-admin: {why}"))
    else {
        return Ok(());
    };
    let broker = Secured::start()?;
    let token = |file| ("Token", format!("file://{}", broker.secrets.path(file).display()));
    let logins = [
        (token("tenant.jwt"), "acme/shop"),
        (("Tls", "tlsCertFile:tenant.pem,tlsKeyFile:tenant.key".into()), "acme/shop"),
        (token("forged.jwt"), "not signed with any of the configured keys"),
        (token("other.jwt"), "may not administer tenant acme"),
    ];
    // Each login starts a JVM, and the other clients have the same ones.
    for ((plugin, parameters), expected) in
        logins.into_iter().take(magnetar_tests::sample_or_full(1, usize::MAX))
    {
        let settings = format!(
            "webServiceUrl={}\ntlsTrustCertsFilePath=ca.pem\ntlsEnableHostnameVerification=true\n\
             authPlugin=org.apache.pulsar.client.impl.auth.Authentication{plugin}\nauthParams={parameters}\n",
            broker.url("https")
        );
        fs::write(broker.secrets.path("client.conf"), settings)?;
        let mut tool = with(java::command(&built, "-Xmx256m"), "org.apache.pulsar.admin.cli.PulsarAdminTool");
        let output = tool
            .args(["client.conf", "namespaces", "list", "acme"])
            .current_dir(broker.secrets.path(""))
            .output()?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        assert!(
            printed.contains(expected) && output.status.success() == (expected == "acme/shop"),
            "{parameters}: {printed}"
        );
    }
    Ok(())
}
