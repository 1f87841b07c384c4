//! Builds a dead letter in a background job if its entry is large or must be decompressed.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_message::Entry;
use magnetar_broker_message::expansion::Expansion;
use magnetar_proto_base::ids::Position;
use tokio::sync::oneshot::error::TryRecvError;

use super::letter::{DeadLetterError, Origin, letter};
use crate::subscription::Context;
use crate::subscription::preparing::Job;
use crate::subscription::state::Subscription;

/// A dead letter that is being built. A subscription has at most one, and sends nothing meanwhile.
pub(crate) struct Draft {
    position: Position,
    ack_set: Vec<u64>,
    job: Job<Result<Bytes, DeadLetterError>>,
}

impl Subscription {
    /// Returns the dead letter for the messages in `ack_set`, or `None` while it is being built. Dispatch is
    /// scheduled again when it is ready.
    pub(super) fn draft_letter(
        &mut self,
        entry: &Entry,
        ack_set: &[u64],
        reason: &str,
        cx: &Context<'_>,
    ) -> Option<Result<Bytes, DeadLetterError>> {
        let position = entry.position;
        let draft = self.preparation.as_mut().and_then(|preparation| preparation.draft.take());
        if let Some(mut draft) = draft.filter(|draft| draft.position == position && draft.ack_set == ack_set)
        {
            match draft.job.result.try_recv() {
                Ok(letter) => return Some(letter),
                Err(TryRecvError::Empty) => {
                    self.preparation.get_or_insert_default().draft = Some(draft);
                    return None;
                }
                Err(TryRecvError::Closed) => {}
            }
        }
        let topic = Arc::clone(&cx.topic.name);
        let subscription = self.name.clone();
        let partition = cx.topic.partition;
        let now_ms = cx.now_ms;
        let reason = reason.to_owned();
        let unacked = ack_set.to_vec();
        let build = move |stored: &Bytes, expansion: &mut Expansion| {
            let origin =
                Origin { topic: &topic, subscription: &subscription, position, partition, reason: &reason };
            letter(stored, &unacked, &origin, now_ms, expansion)
        };
        let mut expansion = Expansion::new(Expansion::INLINE_BYTES);
        let built = build(&entry.bytes, &mut expansion);
        if !expansion.needs_retry() {
            return Some(built);
        }
        let converter = cx.topic.converter().clone();
        let stored = entry.bytes.clone();
        let job = Job::spawn(&self.name, cx, async move { converter.run(stored, build).await });
        self.preparation.get_or_insert_default().draft =
            Some(Draft { position, ack_set: ack_set.to_vec(), job });
        None
    }
}
