//! Analyzes a subscription's backlog: counts its messages and those that entry filters would reject.

use axum::Json;
use magnetar_broker_topic::{PeekedEntry, SubscriptionFilters};
use schemars::JsonSchema;
use serde::Serialize;

use crate::Service;
use crate::http::error::AdminResult;
use crate::http::extract::{OptionalBody, Subscription, Topic};
use crate::http::targets;
use crate::messages::entries;
use crate::messages::message_id::MessageId;

/// Maximum number of entries that one analysis scans, as in Pulsar.
const ENTRIES_MAX: u64 = 10_000;

#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "BacklogAnalysis")]
pub(crate) struct Analysis {
    entries: u64,
    messages: u64,
    filter_rejected_entries: u64,
    filter_accepted_entries: u64,
    filter_rescheduled_entries: u64,
    filter_rejected_messages: u64,
    filter_accepted_messages: u64,
    filter_rescheduled_messages: u64,
    /// Whether the scan stopped before the end of the backlog.
    aborted: bool,
    first_message_id: Option<String>,
    last_message_id: Option<String>,
}

/// Analyzes a subscription's backlog. The body may give the id of the first message to scan. Returns 405 for
/// a partitioned topic; the caller must name a partition.
pub(crate) async fn analyze(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: OptionalBody<MessageId>,
) -> AdminResult<Json<Analysis>> {
    let handle = targets::load(&service, &topic).await?;
    let properties = handle.subscription_properties(&name, None).await?;
    let converter = handle.converter().await?;
    let filters =
        SubscriptionFilters::new(&properties, service.policies.of(&topic).await?.filter_by_properties);
    let mut backlog = handle.backlog(&name).await?;
    if let Some(id) = body.json()?
        && let Some((first, _)) = id.entry()?
    {
        backlog.skip_to(first);
    }
    let mut analysis = Analysis::default();
    loop {
        let entries = backlog.next().await?;
        if entries.is_empty() {
            return Ok(Json(Analysis { aborted: backlog.was_left(), ..analysis }));
        }
        for entry in entries {
            if analysis.entries >= ENTRIES_MAX {
                return Ok(Json(Analysis { aborted: true, ..analysis }));
            }
            let is_rejected = filters.reject(&converter, &entry).await?;
            analysis.add(&entry, is_rejected)?;
        }
    }
}

impl Analysis {
    fn add(&mut self, entry: &PeekedEntry, is_rejected: bool) -> AdminResult<()> {
        let messages = u64::from(entries::messages_in(entry)?);
        self.entries += 1;
        self.messages += messages;
        let (entries, message_count) = if is_rejected {
            (&mut self.filter_rejected_entries, &mut self.filter_rejected_messages)
        } else {
            (&mut self.filter_accepted_entries, &mut self.filter_accepted_messages)
        };
        *entries += 1;
        *message_count += messages;
        let id = entry.position.to_string();
        self.first_message_id.get_or_insert_with(|| id.clone());
        self.last_message_id = Some(id);
        Ok(())
    }
}
