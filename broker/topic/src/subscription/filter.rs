//! Implements the `properties` entry filter, which delivers an entry only if one of its messages matches the
//! subscription's conditions. This module does no IO.
//!
//! As with Pulsar's sample filters (PIP-105), the conditions are subscription properties, set when the
//! subscription is created:
//!
//! ```text
//! filter.property.NAME = VALUE|VALUE…     the message's property NAME has one of these values
//! filter.key           = VALUE|VALUE…     the message's key is one of these values
//! ```
//!
//! One message must meet all conditions. In Pulsar's terms an entry is ACCEPTed or REJECTed, never
//! RESCHEDULEd, and a rejected entry is acknowledged for this subscription. Unlike Pulsar's broker, this
//! filter inspects the messages in a batch. An entry that cannot be inspected, such as an encrypted batch, is
//! accepted. The filter saves traffic and is not an access control.

use std::collections::BTreeMap;

use bytes::Bytes;
use magnetar_broker_message::Expansion;
use magnetar_broker_message::contents::{for_each_message, open_within};
use magnetar_proto::pulsar::api::KeyValue;

const OF_PROPERTY: &str = "filter.property.";
const OF_KEY: &str = "filter.key";

/// Returns whether the subscription properties contain any filter condition.
pub(crate) fn filters(arguments: &BTreeMap<String, String>) -> bool {
    arguments.keys().any(|name| name == OF_KEY || name.starts_with(OF_PROPERTY))
}

/// Returns whether no message in the entry matches the filter. An entry that exceeds the decompression limit
/// is accepted.
pub(crate) fn rejects(
    arguments: &BTreeMap<String, String>,
    headers_and_payload: &Bytes,
    expansion: &mut Expansion,
) -> bool {
    let Ok((metadata, payload)) = open_within(headers_and_payload, expansion) else { return false };
    let wanted =
        |key: &Option<String>, properties: &[KeyValue]| is_wanted(arguments, key.as_deref(), properties);
    if metadata.num_messages_in_batch.is_none() {
        return !wanted(&metadata.partition_key, &metadata.properties);
    }
    let mut has_wanted = false;
    let read = for_each_message(&metadata, &payload, expansion, |message, _| {
        has_wanted = has_wanted || wanted(&message.partition_key, &message.properties);
    });
    read.is_some() && !has_wanted
}

fn is_wanted(arguments: &BTreeMap<String, String>, key: Option<&str>, properties: &[KeyValue]) -> bool {
    arguments.iter().all(|(argument, values)| {
        let actual = match argument.strip_prefix(OF_PROPERTY) {
            Some(name) => {
                properties.iter().rev().find(|property| property.key == name).map(|p| p.value.as_str())
            }
            None if argument == OF_KEY => key,
            None => return true,
        };
        actual.is_some_and(|actual| values.split('|').any(|value| value == actual))
    })
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use magnetar_proto::pulsar::api::{MessageMetadata, SingleMessageMetadata};
    use magnetar_proto::pulsar::{batch, entry};

    use super::*;

    fn rejects(arguments: &BTreeMap<String, String>, entry: &Bytes) -> bool {
        super::rejects(arguments, entry, &mut Expansion::largest())
    }

    fn arguments<const N: usize>(pairs: [(&str, &str); N]) -> BTreeMap<String, String> {
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    fn properties(pairs: &[(&str, &str)]) -> Vec<KeyValue> {
        pairs.iter().map(|(key, value)| KeyValue { key: (*key).into(), value: (*value).into() }).collect()
    }

    fn message(key: Option<&str>, pairs: &[(&str, &str)]) -> Bytes {
        let partition_key = key.map(str::to_owned);
        let metadata = MessageMetadata { partition_key, properties: properties(pairs), ..Default::default() };
        entry::build(&metadata, b"x")
    }

    #[test]
    fn all_arguments_must_hold_and_each_for_one_of_its_values() {
        let wanted = arguments([
            ("filter.property.region", "eu|us"),
            ("filter.property.kind", "order"),
            ("other", "of somebody else"),
        ]);
        assert!(filters(&wanted) && !filters(&arguments([("other", "x")])));
        assert!(!rejects(&wanted, &message(None, &[("region", "us"), ("kind", "order")])));
        assert!(rejects(&wanted, &message(None, &[("region", "asia"), ("kind", "order")])));
        assert!(rejects(&wanted, &message(None, &[("region", "eu")])));
    }

    #[test]
    fn a_key_can_be_wanted() {
        let wanted = arguments([("filter.key", "a|b")]);
        assert!(!rejects(&wanted, &message(Some("b"), &[])));
        assert!(rejects(&wanted, &message(Some("c"), &[])) && rejects(&wanted, &message(None, &[])));
    }

    #[test]
    fn a_batch_is_accepted_if_one_message_matches_or_it_cannot_be_opened() {
        let wanted = arguments([("filter.property.n", "2")]);
        let batched = |numbers: [&str; 2], encrypted: bool| {
            let mut plain = BytesMut::new();
            let single = |n: &str| SingleMessageMetadata {
                properties: properties(&[("n", n)]),
                payload_size: 1,
                ..Default::default()
            };
            batch::encode(numbers.map(|n| (single(n), b"x".as_slice())), &mut plain);
            let metadata = MessageMetadata {
                num_messages_in_batch: Some(2),
                encryption_keys: if encrypted { vec![Default::default()] } else { Vec::new() },
                ..Default::default()
            };
            entry::build(&metadata, &plain)
        };
        assert!(!rejects(&wanted, &batched(["1", "2"], false)));
        assert!(rejects(&wanted, &batched(["1", "3"], false)));
        assert!(!rejects(&wanted, &batched(["1", "3"], true)));
        assert!(!rejects(&wanted, &Bytes::from_static(b"no entry")));
    }
}
