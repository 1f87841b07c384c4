//! Tests the console in a real browser.

use anyhow::Result;
use magnetar_tests::python::variable;

use super::run;

#[test]
fn the_console_signs_on_through_an_openid_provider() -> Result<()> {
    run("console/sign_on", variable("MAGNETAR_CHROMIUM").map(drop))
}

#[test]
fn the_console_works_in_a_browser() -> Result<()> {
    run("console/console", variable("MAGNETAR_CHROMIUM").map(drop))
}

#[test]
fn every_action_of_the_console_works_for_an_allowed_role_and_for_no_other() -> Result<()> {
    run("console/actions", variable("MAGNETAR_CHROMIUM").map(drop))
}

#[test]
fn the_console_serves_the_users_of_kafka_and_amqp() -> Result<()> {
    run("console/protocol_pages", variable("MAGNETAR_CHROMIUM").and(variable("MAGNETAR_FAKETIME")).map(drop))
}
