//! Builds and checks the custom metadata of a compacted ledger.

use std::collections::BTreeMap;

use bytes::Bytes;
use magnetar_broker_log::managed_ledger::MlConfig;
use magnetar_ledger::LedgerOptions;
use magnetar_proto_base::ids::Position;
use prost::Message;

use super::entry;

const COMPONENT: &str = "component";
const TOPIC: &str = "pulsar/compactedTopic";

/// Returns the options for a compacted ledger, with the custom metadata that Pulsar writes
/// (`LedgerMetadataUtils.buildMetadataForCompactedLedger`).
pub(super) fn options(config: &MlConfig, topic: &str, to: Position, partition: Option<i32>) -> LedgerOptions {
    LedgerOptions {
        custom: BTreeMap::from([
            ("application".to_owned(), Bytes::from_static(b"pulsar")),
            (COMPONENT.to_owned(), Bytes::from_static(b"compacted-ledger")),
            (TOPIC.to_owned(), Bytes::from(topic.to_owned())),
            ("pulsar/compactedTo".to_owned(), entry::id(to, partition).encode_to_vec().into()),
        ]),
        ..config.ledger_options(topic, None)
    }
}

/// Returns whether both sets of custom metadata describe compacted ledgers of the same topic.
pub(super) fn is_of_same_topic(one: &BTreeMap<String, Bytes>, other: &BTreeMap<String, Bytes>) -> bool {
    [COMPONENT, TOPIC].into_iter().all(|name| one.contains_key(name) && one.get(name) == other.get(name))
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::{EntryId, LedgerId};

    use super::*;

    #[test]
    fn only_compacted_ledgers_of_the_same_topic_are_taken_for_such() {
        let config = MlConfig::default();
        let at = |ledger| Position { ledger_id: LedgerId(ledger), entry_id: EntryId(0) };
        let of = |topic| options(&config, topic, at(1), None).custom;
        assert!(is_of_same_topic(&of("a"), &options(&config, "a", at(2), Some(3)).custom));
        assert!(!is_of_same_topic(&of("a"), &of("b")));
        assert!(!is_of_same_topic(&config.ledger_options("a", None).custom, &of("a")));
        assert!(!is_of_same_topic(&BTreeMap::new(), &BTreeMap::new()));
    }
}
