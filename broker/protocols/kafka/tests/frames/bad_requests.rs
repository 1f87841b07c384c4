//! Tests bytes that are no request, or not one that the broker knows.

use std::cell::Cell;
use std::panic;

use bytes::Buf;
use magnetar_common::random::{Random, SeededRandom};
use magnetar_proto_kafka::{Api, Code};

use crate::client::{Body, Client, code, plain, start};

#[test]
fn a_later_version_of_api_versions_is_answered_with_an_error() {
    let (_broker, mut client) = start();
    let mut response = client.call(Api::ApiVersions, 99, Body::default().raw(&[0]));
    assert_eq!(code(response.get_i16()), Err(Code::UnsupportedVersion));
}

#[test]
fn bytes_that_are_no_request_end_only_their_connection() {
    let (broker, mut client) = start();
    for request in [
        [&i32::MAX.to_be_bytes()[..], &[0; 9]].concat(),
        vec![0xff; 9],
        vec![0; 9],
        Body::default().frame(999, 0),
        Body::default().frame(Api::Produce as i16, 2),
        Body::default().i32(i32::MAX).frame(Api::Metadata as i16, 1),
        Body::default().i32(20_000).raw(&[0; 40_000]).frame(Api::Metadata as i16, 1),
    ] {
        let mut other = Client::connect(&broker);
        let sent_ms = broker.unix_ms();
        other.wire.send(&request);
        assert_eq!(other.response(), None, "{:?}", &request[..9]);
        assert!(broker.unix_ms() - sent_ms < 5_000, "only a timeout has ended {:?}", &request[..9]);
    }
    assert_eq!(client.produce("t", &[plain("a")]), [Ok(0)]);
}

#[test]
fn a_browser_learns_whose_port_it_is() {
    let (broker, _client) = start();
    let mut browser = Client::connect(&broker).wire;
    browser.send(b"GET / HTTP/1.1\r\n\r\n");
    let answer = browser.receive_to_end();
    assert!(String::from_utf8_lossy(&answer).contains("this port is for Kafka clients"), "{answer:?}");
}

#[test]
fn every_version_of_every_request_takes_any_bytes() {
    // The broker's tasks run on this thread, and its runtime would hide their panics.
    thread_local! {
        static PANICS: Cell<u32> = const { Cell::new(0) };
    }
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        PANICS.set(PANICS.get() + 1);
        report(info);
    }));

    // Small numbers are the likeliest to get past the lengths in a request.
    let choices = [&[0; 24][..], &[1; 6], &[2; 3], &[b'a', 255]].concat();
    let random = SeededRandom::new(22);
    let (broker, mut client) = start();
    for (key, first, last) in Api::announced() {
        for version in first..=last {
            for _ in 0..10 {
                let bytes = [(); 64].map(|()| choices[random.next_u64() as usize % choices.len()]);
                let mut other = Client::connect(&broker);
                other.wire.send(&Body::default().raw(&bytes).frame(key, version));
                other.wire.finish_sending();
                other.response();
            }
        }
    }
    assert_eq!(client.produce("t", &[plain("a")]), [Ok(0)]);
    assert_eq!(PANICS.get(), 0);
}
