//! Tests how operators manage users and rules, and what a role may see.

use anyhow::Result;
use magnetar_tests::etcd;

use super::run;

#[test]
fn a_role_sees_no_more_than_it_may() -> Result<()> {
    run("access/rights", Ok(()))
}

#[test]
fn users_and_rules_are_managed_from_the_command_line() -> Result<()> {
    run("access/users", etcd::program().map(drop))
}

#[test]
fn access_ends_with_a_roles_last_user_and_opens_nothing() -> Result<()> {
    run("access/ended_access", etcd::program().map(drop))
}

#[test]
fn rules_and_revocations_apply_to_client_certificates() -> Result<()> {
    run("access/certificates", Ok(()))
}

#[test]
fn stored_secrets_are_encrypted_with_the_operators_key() -> Result<()> {
    run("access/secrets", etcd::program().map(drop))
}

#[test]
fn one_clients_mistake_keeps_no_other_out() -> Result<()> {
    run("access/stale_logins", Ok(()))
}

#[test]
fn a_server_is_open_only_on_loopback_or_with_consent() -> Result<()> {
    run("access/closed", etcd::program().map(drop))
}
