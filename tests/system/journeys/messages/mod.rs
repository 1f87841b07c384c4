//! Tests how operators find, read, edit and explain messages and their readers.

use anyhow::Result;
use magnetar_tests::etcd;
use magnetar_tests::python::variable;

use super::run;

#[test]
fn messages_are_found_and_decoded_without_a_trace() -> Result<()> {
    run("messages/browse", Ok(()))
}

#[test]
fn messages_are_edited_and_dead_letters_replayed() -> Result<()> {
    run("messages/edit", Ok(()))
}

#[test]
fn every_message_is_counted_and_numbered() -> Result<()> {
    run("messages/counts", variable("MAGNETAR_FAKETIME").map(drop))
}

#[test]
fn a_dead_letter_returns_to_its_queue_or_stays() -> Result<()> {
    run("messages/queue_replay", Ok(()))
}

#[test]
fn why_names_the_cause_that_was_staged() -> Result<()> {
    run("messages/why", Ok(()))
}

#[test]
fn readers_of_every_protocol_are_listed_reset_and_deleted() -> Result<()> {
    run("messages/readers", etcd::program().map(drop))
}

#[test]
fn a_stock_websocket_client_publishes_and_consumes() -> Result<()> {
    run("messages/websocket", etcd::program().map(drop))
}

#[test]
fn unread_messages_are_kept_and_their_removal_is_reported() -> Result<()> {
    run("messages/unread", etcd::program().map(drop))
}

#[test]
fn the_terminal_client_loses_no_message_and_reconnects() -> Result<()> {
    run("messages/terminal_client", Ok(()))
}
