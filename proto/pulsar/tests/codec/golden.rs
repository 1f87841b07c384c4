//! Tests Pulsar frames and entries against golden bytes.

use bytes::{Bytes, BytesMut};
use magnetar_proto_base::checksum::crc32;
use magnetar_proto_pulsar::api::*;
use magnetar_proto_pulsar::frame::{Decoder, FrameError, MAX_FRAME_SIZE, encode, encode_with_payload};
use magnetar_proto_pulsar::{Command, batch, entry, message};

use crate::hex;

/// An encoded message with producer name "p", sequence id 2, publish time 3 and payload "hi".
const MESSAGE: &str = "0e01 41955213 00000007 0a0170 1002 1803 6869";

fn position(ledger_id: u64, entry_id: u64) -> MessageIdData {
    MessageIdData { ledger_id, entry_id, ..Default::default() }
}

fn simple_frames() -> Vec<(&'static str, Command)> {
    vec![
        ("00000009 00000005 0812 9201 00", CommandPing {}.into()),
        ("00000009 00000005 0813 9a01 00", CommandPong {}.into()),
        (
            "0000000d 00000009 080b 5a05 0803 10e807",
            CommandFlow { consumer_id: 3, message_permits: 1000 }.into(),
        ),
        (
            "00000012 0000000e 080a 520a 0803 1000 1a04 0805 1000",
            CommandAck { consumer_id: 3, message_id: vec![position(5, 0)], ..Default::default() }.into(),
        ),
        (
            "00000012 0000000e 0807 3a0a 0801 1002 1a04 0805 1000",
            CommandSendReceipt {
                producer_id: 1,
                sequence_id: 2,
                message_id: Some(position(5, 0)),
                highest_sequence_id: None,
            }
            .into(),
        ),
        (
            // The receipt for a duplicate has -1 as both ids, and each takes ten bytes as an unsigned varint.
            "00000024 00000020 0807 3a1c 0801 1002 1a16 08ffffffffffffffffff01 10ffffffffffffffffff01",
            CommandSendReceipt {
                producer_id: 1,
                sequence_id: 2,
                message_id: Some(position(u64::MAX, u64::MAX)),
                highest_sequence_id: None,
            }
            .into(),
        ),
        (
            "00000014 00000010 0802 120c 0a04 74657374 2015 2a02 7878",
            CommandConnect {
                client_version: "test".into(),
                protocol_version: Some(21),
                auth_method_name: Some("xx".into()),
                ..Default::default()
            }
            .into(),
        ),
        (
            "00000012 0000000e 080d 6a0a 08ffffffffffffffff7f",
            CommandSuccess { request_id: (1 << 63) - 1, schema: None }.into(),
        ),
    ]
}

fn segment_frames() -> Vec<(&'static str, Command)> {
    let segment = SegmentInfoProto {
        segment_id: 1,
        hash_start: 32_768,
        hash_end: 65_535,
        created_at_ms: 9,
        legacy_topic_name: Some("p".into()),
        ..Default::default()
    };
    let dag = ScalableTopicDag {
        epoch: 2,
        segments: vec![segment],
        controller_broker_url: Some("u".into()),
        ..Default::default()
    };
    let assigned = ScalableAssignedSegment {
        segment_id: 1,
        hash_end: 65_535,
        segment_topic: "p".into(),
        ..Default::default()
    };
    vec![
        (
            "00000010 0000000c 0846 b20407 0803 120174 1800",
            CommandScalableTopicLookup { session_id: 3, topic: "t".into(), create_if_missing: Some(false) }
                .into(),
        ),
        (
            "0000002a 00000026 0847 ba0421 0803 121a 0802 1213 0801 10808002 18ffff03 2000 3800 4809 5a0170 220175 2a0172",
            CommandScalableTopicUpdate {
                session_id: 3,
                dag: Some(dag),
                resolved_topic_name: Some("r".into()),
                ..Default::default()
            }
            .into(),
        ),
        (
            "00000018 00000014 0849 ca040f 0807 120174 1a0173 22016e 2804 3001",
            CommandScalableTopicSubscribe {
                request_id: 7,
                topic: "t".into(),
                subscription: "s".into(),
                consumer_name: "n".into(),
                consumer_id: 4,
                consumer_type: ScalableConsumerType::Checkpoint as i32,
            }
            .into(),
        ),
        (
            "0000001c 00000018 084a d20413 0807 220f 0802 120b 0801 1000 18ffff03 220170",
            CommandScalableTopicSubscribeResponse {
                request_id: 7,
                assignment: Some(ScalableConsumerAssignment { layout_epoch: 2, segments: vec![assigned] }),
                ..Default::default()
            }
            .into(),
        ),
        (
            "0000000f 0000000b 084b da0406 0804 1202 0802",
            CommandScalableTopicAssignmentUpdate {
                consumer_id: 4,
                assignment: ScalableConsumerAssignment { layout_epoch: 2, segments: Vec::new() },
            }
            .into(),
        ),
        (
            "00000010 0000000c 084d ea0407 0805 2016 2a016d",
            CommandWatchScalableTopicsUpdate {
                watch_id: 5,
                error: Some(ServerError::NotAllowedError as i32),
                message: Some("m".into()),
                ..Default::default()
            }
            .into(),
        ),
        (
            "0000000d 00000009 0852 920504 0808 1004",
            CommandScalableTopicUnsubscribe { request_id: 8, consumer_id: 4 }.into(),
        ),
    ]
}

#[test]
fn simple_frames_are_these_bytes() {
    for (bytes, command) in simple_frames().into_iter().chain(segment_frames()) {
        let mut out = BytesMut::new();
        encode(command.clone(), &mut out);
        assert_eq!(out[..], hex(bytes), "{command:?}");

        let frame = Decoder::new(MAX_FRAME_SIZE).decode(&mut out).unwrap().unwrap();
        assert_eq!(frame.command, command);
        assert_eq!(frame.payload, None);
        assert!(out.is_empty());
    }
}

#[test]
fn a_send_carries_its_message_unchanged() {
    let message = hex(MESSAGE);
    let header = hex("00000021 0000000a 0806 3206 0801 1002 1801");
    let command = CommandSend { producer_id: 1, sequence_id: 2, num_messages: Some(1), ..Default::default() };

    let mut out = BytesMut::new();
    encode_with_payload(command.clone().into(), message.len(), &mut out);
    assert_eq!(out[..], header);

    out.extend_from_slice(&message);
    let frame = Decoder::new(MAX_FRAME_SIZE).decode(&mut out).unwrap().unwrap();
    assert_eq!(frame.command, command.into());
    assert_eq!(frame.payload.unwrap()[..], message);
}

#[test]
fn a_message_carries_its_entry_unchanged() {
    let command = CommandMessage { consumer_id: 3, message_id: position(5, 0), ..Default::default() };
    let mut out = BytesMut::new();
    encode_with_payload(command.into(), 19, &mut out);
    assert_eq!(out[..], hex("00000023 0000000c 0809 4a08 0803 1204 0805 1000"));
}

#[test]
fn a_built_message_is_these_bytes() {
    let metadata =
        MessageMetadata { producer_name: "p".into(), sequence_id: 2, publish_time: 3, ..Default::default() };
    let built = entry::build(&metadata, b"hi");
    assert_eq!(built[..], hex(MESSAGE));
    assert_eq!(entry::verify_checksum(&built), Ok(()));
}

#[test]
fn a_changed_bit_fails_the_checksum_wherever_it_is_covered() {
    let message = hex(MESSAGE);
    for index in 2..message.len() {
        let mut changed = message.clone();
        changed[index] ^= 1;
        assert!(
            entry::verify_checksum(&changed).is_err(),
            "the checksum did not detect a change in byte {index}"
        );
    }
}

#[test]
fn an_entry_without_a_checksum_passes() {
    let message = hex("00000007 0a0170 1002 1803 6869");
    assert_eq!(entry::verify_checksum(&message), Ok(()));
    let parts = entry::split(&message.into()).unwrap();
    assert_eq!((parts.checksum, &parts.payload[..]), (None, &b"hi"[..]));
}

#[test]
fn leading_broker_metadata_is_stripped() {
    let metadata = BrokerEntryMetadata { broker_timestamp: Some(7), index: Some(300) };
    let stored = Bytes::from([hex("0e02 00000005 0807 10ac02"), hex(MESSAGE)].concat());
    let parts = entry::split(&stored).unwrap();
    assert_eq!(parts.broker_metadata, Some(metadata));
    assert_eq!(parts.headers_and_payload[..], hex(MESSAGE));
    assert_eq!(parts.checksum, Some(0x4195_5213));
    assert_eq!(parts.payload[..], *b"hi");
    assert_eq!(entry::headers_and_payload(&stored).unwrap(), parts.headers_and_payload);
    assert_eq!(message::summarize_entry(&stored).unwrap().sequence_id, 2);
}

#[test]
fn a_batch_of_one_is_a_batch() {
    let stored =
        Bytes::from(hex("0e01 a779a5f0 00000009 0a0170 1002 1803 5801 00000002 1802 6869 00000002 1800"));
    assert_eq!(entry::verify_checksum(&stored), Ok(()));
    let summary = message::summarize_entry(&stored).unwrap();
    assert_eq!((summary.is_batch, summary.num_messages), (true, 1));

    let payload = entry::split(&stored).unwrap().payload;
    let payloads: Vec<Bytes> = batch::decode(payload, 2).map(|message| message.unwrap().1).collect();
    assert_eq!(payloads, [&b"hi"[..], b""]);
}

#[test]
fn a_batch_shorter_than_announced_ends_in_one_error() {
    let results: Vec<_> = batch::decode(Bytes::from(hex("00000002 1802 6869")), 5).collect();
    assert_eq!(results.len(), 2);
    assert!(results[0].is_ok() && results[1].is_err());
}

#[test]
fn an_unknown_command_is_reported_with_its_type() {
    let mut buf = BytesMut::from(&hex("00000006 00000002 0878")[..]);
    assert_eq!(Decoder::new(MAX_FRAME_SIZE).decode(&mut buf), Err(FrameError::UnknownCommand(120)));
}

#[test]
fn contradictory_frames_are_malformed() {
    for bytes in [
        "00000000",                       // The command length is missing.
        "00000004 00000001",              // The command is longer than the frame.
        "00000004 00000000",              // The command is empty.
        "00000006 00000002 0812",         // The command has a type but no body.
        "00000009 00000005 0813 9201 00", // The type is PONG, but the body is PING.
    ] {
        let mut buf = BytesMut::from(&hex(bytes)[..]);
        let result = Decoder::new(MAX_FRAME_SIZE).decode(&mut buf);
        assert!(matches!(result, Err(FrameError::Malformed(_))), "{bytes}: {result:?}");
    }
}

#[test]
fn topics_hash_to_their_bundles_as_upstream() {
    assert_eq!(crc32(b"persistent://public/default/my-topic"), 0x2bad_45f7);
    assert_eq!(crc32(b"persistent://public/default/my-topic-partition-0"), 0x3d4b_4235);
}
