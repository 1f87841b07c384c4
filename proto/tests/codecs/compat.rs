//! Tests that the deprecated items behave as they did in release ec3e3f6.
#![expect(deprecated, reason = "these items are under test")]

use magnetar_proto::bookkeeper::entry::{Digest, DigestMismatch, DigestType};
use magnetar_proto::bytes::BytesMut;
use magnetar_proto::ids::{EntryId, LedgerId};
use magnetar_proto::pulsar::api::{BrokerEntryMetadata, CommandPing};
use magnetar_proto::pulsar::frame::{self, Decoder, FrameError, FrameTooLarge};
use magnetar_proto::pulsar::{Command, base64, entry};

use crate::hex;

#[test]
fn an_explicit_lac_opens_only_unchanged_and_for_its_ledger() {
    for digest_type in [DigestType::Crc32, DigestType::Hmac, DigestType::Crc32c] {
        let digest = Digest::new(digest_type, b"password");
        let mut body = digest.seal_lac(LedgerId(7), EntryId(9)).to_vec();
        assert_eq!(body[..16], hex("0000000000000007 0000000000000009"));
        assert_eq!(digest.open_lac(&body, LedgerId(7)), Ok(Some(EntryId(9))));
        assert_eq!(digest.open_lac(&body, LedgerId(8)), Err(DigestMismatch::OtherEntry));
        assert_eq!(digest.open_lac(&body[..3], LedgerId(7)), Err(DigestMismatch::TooShort(3)));
        body[15] ^= 1;
        assert_eq!(digest.open_lac(&body, LedgerId(7)), Err(DigestMismatch::Digest));
    }
}

#[test]
fn a_command_above_the_command_limit_is_refused() {
    let mut buffer = BytesMut::new();
    frame::encode(Command::Ping(CommandPing {}), &mut buffer);
    let size = buffer.len() - 8;
    let decode = |max| Decoder::new(100).with_max_command(max).decode(&mut buffer.clone());
    assert!(matches!(decode(size), Ok(Some(_))));
    assert_eq!(decode(size - 1), Err(FrameError::TooLarge(FrameTooLarge { size, max: size - 1 })));
}

#[test]
fn the_broker_metadata_prefix_has_magic_length_and_fields() {
    let metadata = BrokerEntryMetadata { broker_timestamp: Some(5), index: Some(6) };
    assert_eq!(entry::broker_metadata_prefix(&metadata), hex("0e02 00000004 0805 1006"));
}

#[test]
fn base64_needs_its_padding() {
    assert_eq!(base64::decode(b"aGk=").as_deref(), Some(&b"hi"[..]));
    assert_eq!(base64::decode(b"aGk"), None);
}
