//! Lists the AMQP queues that are in the memory of a broker, and that end with it.

use std::collections::BTreeMap;
use std::fmt;

use magnetar_broker_metadata::records::{ROUTING, TOPIC_KIND, kind_of};
use magnetar_broker_queue::Home;
use magnetar_broker_queue::topology::QueueRecord;
use magnetar_common::metadata::{MetadataError, SharedMetadata};
use magnetar_common::text::printable;

const PAGE_RECORDS: usize = 500;

/// The transient queues of one broker. Its text is a phrase such as `the transient queue jobs and 2 more`.
#[derive(Debug)]
pub struct Queues {
    first: String,
    count: usize,
}

/// Returns the queues by the id of their broker. Exclusive queues are left out, because their clients expect them to end
/// with the connection, and declare them again.
pub async fn by_broker(store: &SharedMetadata) -> Result<BTreeMap<String, Queues>, MetadataError> {
    let prefix = format!("{ROUTING}/");
    let mut found = BTreeMap::<String, Queues>::new();
    let mut after: Option<String> = None;
    loop {
        let page = store.scan(&prefix, after.as_deref(), PAGE_RECORDS).await?;
        // The record of a transient queue is on its broker's lease.
        for (_, value) in
            page.iter().filter(|(key, value)| kind_of(key) == Some(TOPIC_KIND) && value.lease.is_some())
        {
            let record: QueueRecord = serde_json::from_slice(&value.bytes).map_err(|error| {
                MetadataError::Corrupt(format!("cannot read a transient queue's record: {error}"))
            })?;
            if let (Home::Memory(url), None) = (&record.home, record.exclusive_to) {
                let broker = url.split_once("://").map_or(url.as_str(), |(_, id)| id);
                found.entry(broker.to_owned()).or_insert(Queues { first: record.name, count: 0 }).count += 1;
            }
        }
        match page.into_iter().last() {
            Some((key, _)) => after = Some(key),
            None => return Ok(found),
        }
    }
}

impl fmt::Display for Queues {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the transient queue {}", printable(&self.first))?;
        if self.count > 1 {
            write!(out, " and {} more", self.count - 1)?;
        }
        Ok(())
    }
}
