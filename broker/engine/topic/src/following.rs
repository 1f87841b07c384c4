//! Moves a subscription to the position that it has in the cluster from which the topic is replicated.
//!
//! Each replicated entry names its position in the source, so the translation is exact and needs no snapshots.

use std::collections::BTreeMap;

use bytes::Bytes;
use magnetar_proto_pulsar::message::summarize_entry;

use crate::publishing::source_of;
use crate::{Acked, Acks, Handle, StartPosition, TopicError};

/// The ledger and the entry of a position in the source. The entry is -1 before a ledger's first one.
pub type SourcePosition = (i64, i64);

/// Maximum number of reads from the log in one call.
const READS_MAX: usize = 200;

fn is_passed(entry: &Bytes, cluster: &str, acknowledged: SourcePosition) -> bool {
    let is_marker = summarize_entry(entry).is_ok_and(|summary| summary.marker_type.is_some());
    is_marker
        || source_of(entry)
            .is_some_and(|(source, position)| source == cluster && signed(position) <= acknowledged)
}

fn signed((ledger, entry): (u64, u64)) -> SourcePosition {
    (ledger.try_into().unwrap_or(i64::MAX), entry.try_into().unwrap_or(i64::MAX))
}

impl Handle {
    /// Acknowledges the oldest entries of a subscription for as long as they came from `cluster` and are acknowledged there.
    /// A missing subscription is created at the earliest position. Returns false if the call must be repeated to go on.
    #[magnetar_common::boxed]
    pub async fn follow_source(
        &self,
        subscription: &str,
        cluster: &str,
        acknowledged: SourcePosition,
    ) -> Result<bool, TopicError> {
        match self.create_subscription(subscription, StartPosition::Earliest, BTreeMap::new()).await {
            Ok(()) | Err(TopicError::Exists(_)) => {}
            Err(error) => return Err(error),
        }
        let mut backlog = self.backlog(subscription).await?;
        let mut last = None;
        let mut is_complete = false;
        for _ in 0..READS_MAX {
            let entries = backlog.next().await?;
            let passed = entries
                .iter()
                .take_while(|entry| is_passed(&entry.headers_and_payload, cluster, acknowledged))
                .count();
            last = entries[..passed].last().map(|entry| entry.position).or(last);
            if entries.is_empty() || passed < entries.len() {
                is_complete = true;
                break;
            }
        }
        if let Some(position) = last {
            let entries = vec![Acked { position, remaining: Vec::new(), batch_size: None }];
            self.acknowledge_for(subscription, Acks { cumulative: true, entries }).await?;
        }
        Ok(is_complete)
    }

    /// Returns the source position of the last durable entry that came from `cluster`.
    pub async fn last_from(&self, cluster: &str) -> Result<Option<SourcePosition>, TopicError> {
        let cluster = cluster.to_owned();
        self.run_sync(move |topic| {
            Ok(topic.publishing.deduplication().and_then(|known| known.last_from(&cluster)).map(signed))
        })
        .await
    }
}
