//! Appends the markers that end transactions. A marker bypasses rate limits and quotas, because readers wait for it.

use magnetar_broker_log::managed_ledger::{AppendErrorKind, AppendRefused};
use magnetar_broker_message::marker;
use magnetar_proto_pulsar::message::summarize_entry;

use super::Publishing;
use super::appending::{InFlight, stamp_of, store};
use crate::state::TopicState;
use crate::transactions::Outcome;

impl Publishing {
    /// Appends the markers that are due, as far as the log accepts them. The log's next event retries the others.
    pub(crate) fn append_markers(&mut self, state: &mut TopicState) {
        if self.is_paused || state.lacks_producers() {
            // This is called again after the pause, and after the state of the producers is recovered.
            return;
        }
        while let Some(transactions) = &state.transactions
            && let Some(&id) = transactions.table.markers_due.front()
        {
            let (outcome, producer) = transactions.table.marker(id);
            let producer = producer.map(|producer| (producer.producer_id, producer.epoch));
            let bytes = marker::build(
                (id.coordinator, id.number),
                outcome == Outcome::Committed,
                producer,
                state.now_ms(),
            );
            let summary = summarize_entry(&bytes).expect("a marker has valid metadata");
            match store(&bytes, &summary, None, Some(stamp_of(id, Some(outcome))), state) {
                Ok((position, index)) => {
                    self.in_flight.push_back(InFlight::marker(position, index, bytes, summary, id, outcome))
                }
                Err(AppendRefused { reason: AppendErrorKind::QueueFull, .. }) => return,
                Err(AppendRefused { reason: AppendErrorKind::NotWritable, .. }) => {
                    if let Ok(ml) = state.log.stored_mut() {
                        ml.start_writing();
                    }
                    return;
                }
                // A broker that does not know transactions has terminated the topic. Only a snapshot can store the outcome.
                Err(_) if state.log.stored().is_ok_and(|ml| ml.terminated().is_some()) => {
                    state.transactions().table.confirm_marker(id, outcome, None);
                    state.update_stable_position();
                }
                Err(refused) => return state.fail(&refused.to_string()),
            }
            state.transactions().table.markers_due.pop_front();
        }
    }
}
