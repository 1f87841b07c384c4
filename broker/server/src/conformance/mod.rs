//! Runs the session conformance suite. Every case runs against every registered protocol, and against HTTP and WebSockets.
//!
//! A new protocol implements [`driver::Driver`] and adds a line to the list below. The cases use only that
//! trait, a whole broker on an in-memory network, and a manual clock.

mod amqp;
mod driver;
mod http;
mod kafka;
mod limits;
mod logins;
mod pulsar;
mod rocketmq;
mod site;
mod unreliable_store;
mod websocket;

use std::collections::BTreeSet;

use super::Protocols;

/// Generates a test module for each `protocol: driver` pair. The name must be the protocol's registered name.
macro_rules! suite {
    ($($protocol:ident: $driver:ty,)*) => {
        const COVERED: &[&str] = &[$(stringify!($protocol)),*];

        mod over {
            $(mod $protocol {
                cases! { $driver:
                    logins::a_valid_login_can_publish_and_consume,
                    logins::a_wrong_login_is_rejected,
                    logins::a_role_without_a_grant_can_neither_publish_nor_consume,
                    logins::a_removed_key_ends_its_sessions_within_a_minute,
                    logins::a_session_ends_when_its_token_expires,
                    logins::a_revoked_grant_stops_open_producers_and_consumers,
                    logins::an_unreachable_key_provider_causes_a_retriable_error,
                    logins::an_unavailable_metadata_store_causes_a_retriable_error,
                    limits::connections_above_the_limit_are_closed,
                    limits::a_client_that_does_not_log_in_in_time_is_closed,
                    limits::a_large_request_before_the_login_is_refused,
                    limits::an_oversized_message_is_refused,
                    limits::an_announced_length_is_not_charged,
                    limits::stalled_requests_of_clients_without_grants_delay_no_tenant,
                    limits::stalled_requests_of_one_tenant_delay_no_other,
                    limits::half_received_requests_that_exceed_the_memory_all_complete,
                    limits::a_publish_rate_throttles_only_its_tenant,
                    limits::throttled_requests_are_charged_and_delay_no_other_tenant,
                    limits::a_throttled_topic_delays_no_other_topic_of_its_tenant,
                    limits::a_slow_reader_delays_no_other_client_and_loses_nothing,
                }
            })*
        }
    };
}

macro_rules! cases {
    ($driver:ty: $($module:ident::$case:ident,)*) => {$(
        #[tokio::test]
        async fn $case() {
            use crate::conformance::*;
            site::within_timeout($module::$case::<$driver>()).await;
        }
    )*};
}

suite! {
    pulsar: pulsar::Pulsar,
    kafka: kafka::Kafka,
    amqp: amqp::Amqp,
    rocketmq: rocketmq::RocketMq,
    http: http::Http,
    websocket: websocket::WebSocket,
}

#[test]
fn every_registered_protocol_is_in_the_suite() {
    let registered = Protocols::default()
        .into_all()
        .into_iter()
        .map(|protocol| protocol.name())
        .chain(["http", "websocket"]);
    assert_eq!(
        BTreeSet::from_iter(registered),
        BTreeSet::from_iter(COVERED.iter().copied()),
        "each protocol needs a driver in the conformance suite"
    );
}
