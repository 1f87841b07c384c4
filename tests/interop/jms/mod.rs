//! Tests the JMS client for Pulsar on Magnetar, and compares Magnetar's selectors with those of other engines.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use magnetar_broker_message::selector::{Dialect, Selector};
use magnetar_proto_pulsar::api::{KeyValue, SingleMessageMetadata};
use magnetar_tests::python::{run_suite, variable};
use serde_json::Value;

#[test]
fn consumers_receive_what_they_select_and_sessions_are_transacted() -> Result<()> {
    run_suite("interop/jms", "client", variable("MAGNETAR_JMS").map(drop))
}

#[test]
fn random_selectors_give_the_results_of_activemq_and_rocketmq() -> Result<()> {
    let jars = variable("MAGNETAR_JMS").and_then(|jms| {
        Ok(format!("{jms}/dependency/*:{}/filter/dependency/*", variable("MAGNETAR_ROCKETMQ")?))
    });
    let jars = match jars {
        Ok(jars) => jars,
        Err(reason) => {
            println!("SKIPPED interop/jms selectors: {reason}");
            return Ok(());
        }
    };
    let count = magnetar_tests::sample_or_full(5_000, 200_000);
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/jms/Selectors.java");
    let output = Command::new("java")
        .args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", &jars, source, &count.to_string(), "1"])
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let cases = String::from_utf8(output.stdout)?;
    assert_eq!(cases.lines().count(), 2 * count);
    for line in cases.lines() {
        let case: Value = serde_json::from_str(line)?;
        assert_eq!(result_of(&case).with_context(|| line.to_owned())?, case["result"], "{line}");
    }
    println!("RAN interop/jms selectors");
    Ok(())
}

fn result_of(case: &Value) -> Result<&'static str> {
    let dialect = if case["dialect"] == "jms" { Dialect::Jms } else { Dialect::Text };
    let property = |(key, value): (&String, &Value)| KeyValue {
        key: key.clone(),
        value: value.as_str().unwrap_or_default().into(),
    };
    let properties = case["properties"].as_object().context("the properties")?.iter().map(property).collect();
    let message = SingleMessageMetadata { properties, ..Default::default() };
    Ok(match Selector::parse(case["selector"].as_str().context("the selector")?, dialect) {
        Ok(selector) if selector.selects(&message) => "true",
        Ok(_) => "false",
        Err(_) => "refused",
    })
}
