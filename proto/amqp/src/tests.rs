use bytes::{BufMut, Bytes, BytesMut};
use proptest::prelude::*;
use serde_json::json;

use crate::frame::{self, Deliver, Frame, FrameError};
use crate::properties::{Properties, Property};
use crate::{Method, basic, table};

/// These frames were captured from pika.
const PUBLISH: &str = "01000100000010003c00280000046c6f677303612e6201ce";
const HEADER: &str = "0200010000003b003c00000000000000000005b9800a746578742f706c61696e00000013016e4900000001017353\
                      0000000178017474010205053630303030026d31ce";
const ACK: &str = "0100010000000d003c0050000000000000000701ce";

fn unhex(hex: &str) -> BytesMut {
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

fn only_frame(mut bytes: BytesMut) -> Frame {
    let (channel, frame) = frame::split(&mut bytes, 1 << 20).unwrap().unwrap();
    assert_eq!((channel, bytes.len()), (1, 0));
    frame
}

/// Decodes everything that a broker would decode.
fn decode_all(bytes: &[u8]) {
    let mut buffer = BytesMut::from(bytes);
    while let Ok(Some((_, frame))) = frame::split(&mut buffer, 4096) {
        if let Frame::Header { properties: encoded, .. } = frame
            && let Ok(properties) = Properties::decode(encoded.clone())
        {
            assert_eq!(properties.encode(), encoded);
            if let Ok(headers) = properties.headers() {
                table::from_json(&table::to_json(&headers));
            }
        }
    }
}

#[test]
fn the_frames_of_a_client_are_decoded() {
    let Frame::Method(_, Method::Basic(basic::AMQPMethod::Publish(publish))) = only_frame(unhex(PUBLISH))
    else {
        panic!("not a publish")
    };
    assert_eq!(
        (publish.exchange.as_str(), publish.routing_key.as_str(), publish.mandatory),
        ("logs", "a.b", true)
    );
    let Frame::Header { body_bytes: 5, properties } = only_frame(unhex(HEADER)) else {
        panic!("not the header")
    };
    let properties = Properties::decode(properties).unwrap();
    assert_eq!(properties.string(Property::Expiration), Some(&b"60000"[..]));
    assert_eq!(properties.number(Property::Priority), Some(5));
    assert_eq!(json!(table::to_json(&properties.headers().unwrap())), json!({ "n": 1, "s": "x", "t": true }));
}

#[test]
fn the_methods_that_are_written_by_hand_equal_those_of_the_general_codec() {
    let mut confirm = BytesMut::new();
    frame::put_confirm(&mut confirm, 1, 7, true, true);
    assert_eq!(confirm, unhex(ACK));
    let mut written = BytesMut::new();
    let deliver =
        Deliver { consumer_tag: "c", delivery_tag: 9, is_redelivered: true, exchange: "", routing_key: "k" };
    frame::put_deliver(&mut written, 1, &deliver);
    let Frame::Method(_, method) = only_frame(written.clone()) else { panic!("not a method") };
    let mut general = BytesMut::new();
    frame::put_method(&mut general, 1, &method).unwrap();
    assert_eq!(general, written);
}

#[test]
fn an_oversized_frame_is_refused_before_its_payload_has_arrived() {
    let outcome = frame::split(&mut unhex("030001ffffffff"), 4096);
    assert_eq!(outcome, Err(FrameError::TooLarge { bytes: u32::MAX as usize, bytes_max: 4096 }));
}

#[test]
fn deeply_nested_headers_are_refused() {
    let with_depth = |depth: u32| {
        let mut bytes = vec![0x20, 0];
        for level in (1..=depth).rev() {
            bytes.put_u32(6 * level);
            bytes.put_slice(b"\0F");
        }
        bytes.put_u32(0);
        Properties::decode(Bytes::from(bytes)).unwrap().headers()
    };
    assert!(with_depth(10).is_ok());
    assert!(with_depth(20_000).is_err());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5_000))]

    #[test]
    fn damaged_frames_never_cause_a_panic(changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4)) {
        let mut bytes = unhex(&[HEADER, PUBLISH, ACK].concat());
        for (at, byte) in changes {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        decode_all(&bytes);
    }

    #[test]
    fn arbitrary_fields_of_a_method_never_cause_a_panic(
        class in prop::sample::select(vec![10_u16, 20, 40, 50, 60, 85, 90]),
        method in (1..13_u16, 0..2_u16),
        fields in prop::collection::vec(prop_oneof![0..4_u8, Just(b'F'), Just(b'A'), any::<u8>()], 0..60),
    ) {
        let mut bytes = vec![1, 0, 1];
        bytes.put_u32(4 + fields.len() as u32);
        bytes.put_u16(class);
        bytes.put_u16(10 * method.0 + method.1);
        bytes.put_slice(&fields);
        bytes.put_u8(frame::END);
        decode_all(&bytes);
    }
}
