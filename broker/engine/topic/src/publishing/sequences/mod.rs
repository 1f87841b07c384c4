//! Implements a topic's deduplication table, which holds the progress of each producer and source cluster.
//! This module does no IO.
//!
//! An entry that was appended once is not appended again; its repeated SEND is acknowledged when the original
//! is durable. If the original is lost because the topic's owner fails, this table is lost too, and the next
//! owner rebuilds it from a snapshot and the log.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use magnetar_common::collections::HashMap;
use magnetar_proto_pulsar::message::Summary;
use prost::Message;

use super::identity::{self, Identity, Place};
use super::progress::{ClientTraits, Progress};
use crate::request::Name;

/// Maximum number of producers remembered (`brokerDeduplicationMaxNumberOfProducers`). The longest idle
/// producer is forgotten first. If it returns and resends messages, they are stored twice.
/// Source clusters are counted separately, so that no number of producers displaces one.
const PRODUCERS_MAX: usize = 10_000;

/// Time without a connection after which a producer is forgotten
/// (`brokerDeduplicationProducerInactivityTimeoutMinutes`).
const FORGET_AFTER_MS: u64 = 6 * 60 * 60 * 1_000;

/// Key prefix of the snapshot property that holds the encoded [`Details`] in the rest of its key. Its value
/// is negative, which distinguishes it from the other properties. Those have Pulsar's format: one per
/// producer, with its highest sequence id.
const DETAILS_PREFIX: &str = "magnetar.v1:";

/// Maximum size of the details in a snapshot, enough for several thousand senders. Source clusters are kept
/// first, and then the most recently active producers.
const DETAILS_BYTES_MAX: usize = 256 << 10;

/// The part of a deduplication snapshot that Pulsar's format cannot represent.
#[derive(Message)]
struct Details {
    /// The progress of senders, without `highest` and `is_unverified`.
    #[prost(btree_map = "string, message", tag = "1")]
    progress: BTreeMap<String, Progress>,
    #[prost(string, repeated, tag = "2")]
    unverified: Vec<String>,
}

#[derive(Debug, Default)]
struct Sender {
    /// The sender's progress over all appended entries, including those in flight.
    pushed: Progress,
    /// The sender's progress over its durable entries only.
    stored: Progress,
    in_flight: usize,
    active_ms: u64,
    /// The time at which an eviction first found the sender disconnected, since it last connected or sent.
    idle_since_ms: Option<u64>,
}

/// The producer name, sequence id and client properties of the SEND command that carries an entry.
pub(super) struct SendInfo<'a> {
    pub producer: &'a str,
    pub sequence_id: u64,
    pub client: ClientTraits,
}

/// The deduplication decision about an entry that is about to be appended.
#[derive(Debug)]
pub(super) enum Verdict {
    /// The entry is already in the log or in flight.
    Duplicate,
    /// The entry is new, and these bytes must be stored. The identity equals the one that a replay reads from
    /// them.
    Store(Bytes, Option<Identity>),
}

#[derive(Debug, Default)]
pub(super) struct Sequences {
    senders: HashMap<Name, Sender>,
}

impl Sequences {
    pub(super) fn classify(&self, send: &SendInfo<'_>, entry: &Bytes, summary: &Summary) -> Verdict {
        let Some(identity) = Identity::of(entry, summary) else { return Verdict::Store(entry.clone(), None) };
        if !identity.describes_send(send.producer, send.sequence_id, summary) {
            return Verdict::Store(identity::exempt(entry), None);
        }
        let is_duplicate = self.senders.get(identity.sender()).is_some_and(|sender| {
            sender.pushed.contains(&identity, send.client, || identity::highest_in_batch(entry))
        });
        if is_duplicate { Verdict::Duplicate } else { Verdict::Store(entry.clone(), Some(identity)) }
    }

    /// Records an entry that was appended and is not durable yet.
    pub(super) fn push(&mut self, entry: &Identity, now_ms: u64) {
        let sender = match self.senders.get_mut(entry.sender()) {
            Some(known) => known,
            None => self.senders.entry(Name::from(entry.sender())).or_default(),
        };
        sender.pushed.record(entry);
        sender.in_flight += 1;
        sender.active_ms = now_ms;
        sender.idle_since_ms = None;
    }

    /// Records that a producer has connected, which ends its idle time.
    pub(super) fn connect(&mut self, producer: &str) {
        if let Some(sender) = self.senders.get_mut(producer) {
            sender.idle_since_ms = None;
        }
    }

    /// Records that the sender's oldest in-flight entry is durable.
    pub(super) fn confirm(&mut self, entry: &Identity) {
        let sender =
            self.senders.get_mut(entry.sender()).expect("a sender with entries in flight is never evicted");
        sender.stored.record(entry);
        sender.in_flight =
            sender.in_flight.checked_sub(1).expect("an entry is appended before it becomes durable");
        // An unverified id may be too high, and a later entry that is still in flight may have corrected it.
        assert!(
            sender.stored.is_unverified || sender.stored.highest <= sender.pushed.highest,
            "a stored sequence id must never exceed the pushed one"
        );
        assert!(
            sender.in_flight > 0 || sender.stored == sender.pushed,
            "the stored progress must equal the pushed progress once no entry is in flight"
        );
    }

    /// Records an entry that was read from the log during recovery.
    pub(super) fn replay(&mut self, stored: &Bytes, summary: &Summary, now_ms: u64) {
        if let Some(entry) = Identity::of(stored, summary) {
            self.push(&entry, now_ms);
            self.confirm(&entry);
        }
    }

    /// Returns the producer's highest durable sequence id, which is reported to the producer when it
    /// connects.
    pub(super) fn stored(&self, producer: &str) -> Option<u64> {
        self.senders.get(producer)?.stored.highest
    }

    pub(super) fn last_from(&self, cluster: &str) -> Option<(u64, u64)> {
        self.senders.get(cluster)?.stored.last_source_position()
    }

    pub(super) fn has_in_flight(&self, producer: &str) -> bool {
        self.senders.get(producer).is_some_and(|sender| sender.in_flight > 0)
    }

    /// Returns the durable progress as cursor properties, sorted by name.
    pub(super) fn snapshot(&self) -> Vec<(String, i64)> {
        let mut properties = Vec::with_capacity(self.senders.len() + 1);
        let mut details = Details::default();
        let mut detailed = Vec::new();
        for (name, sender) in &self.senders {
            let mut rest = sender.stored.clone();
            properties.extend(rest.highest.take().map(|highest| (name.to_string(), highest.cast_signed())));
            if std::mem::take(&mut rest.is_unverified) {
                details.unverified.push(name.to_string());
            }
            if rest != Progress::default() {
                detailed.push((Reverse(sender.active_ms), name, rest));
            }
        }
        detailed.sort_by_cached_key(|(recency, name, rest)| {
            (!rest.is_cluster(), rest.has_only_latest(), *recency, *name)
        });
        let mut bytes = 0;
        for (_, name, rest) in detailed {
            bytes += name.len() + rest.encoded_len();
            if bytes > DETAILS_BYTES_MAX {
                break;
            }
            details.progress.insert(name.to_string(), rest);
        }
        details.unverified.sort();
        properties.push((format!("{DETAILS_PREFIX}{}", STANDARD_NO_PAD.encode(details.encode_to_vec())), -1));
        properties.sort();
        properties
    }

    /// Restores the table from a snapshot. The flag is true if the snapshot is unversioned, in which case all
    /// its sequence ids are unverified.
    pub(super) fn restore(properties: &[(String, i64)], now_ms: u64) -> (Sequences, bool) {
        let details = properties.iter().filter(|(_, value)| *value < 0).find_map(|(key, _)| {
            Details::decode(&STANDARD_NO_PAD.decode(key.strip_prefix(DETAILS_PREFIX)?).ok()?[..]).ok()
        });
        let is_unversioned = details.is_none();
        let Details { mut progress, unverified } = details.unwrap_or_default();
        for (name, highest) in properties {
            if let Ok(highest) = u64::try_from(*highest) {
                let known = progress.entry(name.clone()).or_default();
                known.highest = Some(highest);
                known.is_unverified = is_unversioned || unverified.binary_search(name).is_ok();
            }
        }
        let senders = progress.into_iter().map(|(name, stored)| {
            let sender = Sender { pushed: stored.clone(), stored, active_ms: now_ms, ..Sender::default() };
            (Name::from(name), sender)
        });
        (Sequences { senders: senders.collect() }, is_unversioned)
    }

    pub(super) fn has_unverified(&self) -> bool {
        self.senders.values().any(|sender| sender.stored.is_unverified)
    }

    /// Corrects an unverified sequence id. The caller passes the entries that the snapshot covers, newest first.
    pub(super) fn verify(&mut self, stored: &Bytes, summary: &Summary) {
        let Some(entry) = Identity::of(stored, summary) else { return };
        let Some(sender) = self.senders.get_mut(entry.sender()) else { return };
        if sender.stored.is_unverified
            && matches!(entry.place, Place::Message { .. } | Place::Range { .. } | Place::Batch { .. })
        {
            let claimed = sender.stored.highest;
            sender.stored.record(&entry);
            // Never raise the id. The entry may be a copy from another topic, because the writer of an
            // unversioned snapshot exempted no entries.
            sender.stored.highest = sender.stored.highest.min(claimed);
            sender.pushed = sender.stored.clone();
        }
    }

    /// Forgets the producers that have nothing in flight. Returns whether any source cluster is known.
    pub(super) fn keep_only_clusters(&mut self) -> bool {
        self.senders.retain(|_, sender| sender.in_flight > 0 || sender.pushed.is_cluster());
        self.senders.values().any(|sender| sender.pushed.is_cluster())
    }

    /// Evicts producers that have been disconnected for too long, and then the longest idle ones beyond
    /// the limit.
    pub(super) fn evict_idle(&mut self, now_ms: u64, is_connected: impl Fn(&Name) -> bool) {
        let is_idle = |name: &Name, sender: &Sender| sender.in_flight == 0 && !is_connected(name);
        self.senders.retain(|name, sender| {
            if !is_idle(name, sender) {
                return true;
            }
            let idle_since_ms = *sender.idle_since_ms.get_or_insert(now_ms);
            // A link can be down for days, and then resends the entries whose receipts it has missed.
            now_ms.saturating_sub(idle_since_ms) < FORGET_AFTER_MS || sender.pushed.is_cluster()
        });
        if self.senders.len() <= PRODUCERS_MAX {
            return;
        }
        for is_cluster in [false, true] {
            let is_counted = |sender: &Sender| sender.pushed.is_cluster() == is_cluster;
            let count = self.senders.values().filter(|sender| is_counted(sender)).count();
            let silent =
                self.senders.iter().filter(|(name, sender)| is_counted(sender) && is_idle(name, sender));
            let mut silent: Vec<_> =
                silent.map(|(name, sender)| (sender.idle_since_ms, sender.active_ms, name.clone())).collect();
            silent.sort();
            for (_, _, name) in silent.into_iter().take(count.saturating_sub(PRODUCERS_MAX)) {
                self.senders.remove(&name);
            }
        }
    }
}

#[cfg(test)]
mod tests;
