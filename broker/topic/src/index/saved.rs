//! Saves the most recent idempotent producers in the topic's metadata record, so that their state survives
//! the deletion of the ledger with their last snapshot.

use base64::prelude::{BASE64_STANDARD, Engine};
use magnetar_broker_log::managed_ledger::ManagedLedger;
use magnetar_proto_base::ids::LedgerId;
use prost::Message;

use super::idempotence::Producers;
use crate::base::Base;
use crate::error::TopicError;

/// The topic property that stores the saved producers. Its value is `<index> <base64>`: their state before
/// the message with that index.
const PROPERTY: &str = "magnetar.producers";

/// Returns the index from which the log must be replayed, and the saved producers to replay it onto.
pub(super) fn read(ml: &ManagedLedger) -> Option<(u64, Producers)> {
    let (index, encoded) = ml.property(PROPERTY)?.split_once(' ')?;
    Some((index.parse().ok()?, Producers::decode(&BASE64_STANDARD.decode(encoded).ok()?[..]).ok()?))
}

impl Base {
    /// Ensures that the idempotent producers can be recovered without the ledgers up to `leaving`. The
    /// metadata record that drops those ledgers is written with this change or after it.
    pub(crate) async fn save_producers(&mut self, leaving: LedgerId) -> Result<(), TopicError> {
        self.recover_producers().await?;
        self.save_known_producers(leaving)
    }

    /// Saves the producers like [`Self::save_producers`], but does nothing if their state has not been
    /// recovered since the topic was loaded.
    pub(crate) fn save_known_producers(&mut self, leaving: LedgerId) -> Result<(), TopicError> {
        let now_ms = self.now_ms();
        let Some((index, producers)) =
            self.index.as_ref().and_then(|index| Some((index, index.producers.as_ref()?)))
        else {
            return Ok(());
        };
        let ml = self.log.stored_mut()?;
        let left = ml.ledgers().iter().take_while(|(id, _)| *id <= leaving);
        let Some(kept_from) = left.filter_map(|(_, info)| Some(info.indexes?.end)).max() else {
            return Ok(());
        };
        if index.end < kept_from {
            return Err(TopicError::NotReady(
                "the topic's newest batches are not confirmed as durable yet".into(),
            ));
        }
        if index.snapshot_at.is_some_and(|at| (kept_from..index.end).contains(&at)) {
            ml.set_property_in_background(PROPERTY, None);
        } else if read(ml).is_none_or(|(at, _)| at < kept_from) {
            let encoded = producers.most_recent(index.end, now_ms).encode_to_vec();
            let text =
                (!encoded.is_empty()).then(|| format!("{} {}", index.end, BASE64_STANDARD.encode(encoded)));
            ml.set_property_in_background(PROPERTY, text);
        }
        Ok(())
    }
}
