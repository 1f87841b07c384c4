//! Serves `internal-info`: a topic's stored ledgers and cursors, in the format of Pulsar's tools.

use magnetar_broker_cluster::calls::routes::{self, TopicRead};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::timestamp::iso8601;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use magnetar_proto_bookkeeper::paths::ledger_path;
use serde_json::{Map, Value, json};

use crate::Service;
use crate::http::error::AdminResult;
use crate::http::extract::Topic;
use crate::http::responses::JsonOf;
use crate::http::targets;

/// Returns a topic's ledgers and cursors. For a partitioned topic, returns those of each partition that has
/// been used.
pub(crate) async fn read(service: Service, Topic(topic): Topic) -> AdminResult<JsonOf<Map<String, Value>>> {
    let Some(record) = service.store.partitions(&topic).await? else {
        return Ok(JsonOf::new(topic_info(&service, &topic).await?));
    };
    let mut partitions = Map::new();
    for partition in (0..record.partitions).map(|partition| topic.with_partition(partition)) {
        if !targets::is_used(&service, &partition).await? {
            continue;
        }
        let call = routes::read_topic(&partition, TopicRead::InternalInfo);
        let info = service
            .calls
            .call_owner(&partition, &call, || topic_info(&service, &partition))
            .await
            .required()?;
        partitions.insert(partition.to_string(), info);
    }
    Ok(JsonOf::new(json!({ "version": 0, "partitions": partitions })))
}

async fn topic_info(node: &Node, topic: &TopicName) -> AdminResult<Value> {
    let stats = targets::load(node, topic).await?.internal_stats().await?;
    let mut ledgers = Vec::new();
    let mut created = None;
    let mut changed = None;
    for ledger in &stats.ledgers {
        let at = match LedgerId::from_wire(ledger.ledger_id).filter(|_| !ledger.offloaded) {
            Some(id) => created_at(node, id).await?,
            None => None,
        };
        created = created.or(at);
        changed = at.or(changed);
        ledgers.push(json!({
            "ledgerId": ledger.ledger_id,
            "entries": ledger.entries,
            "size": ledger.size,
            "timestamp": at,
            "isOffloaded": ledger.offloaded,
        }));
    }
    let cursors = stats.cursors.iter().map(|(name, cursor)| {
        let (ledger, entry) = cursor.mark_delete_position.split_once(':').unwrap_or_default();
        let number = |text: &str| text.parse::<i64>().unwrap_or(-1);
        let mark = json!({ "ledgerId": number(ledger), "entryId": number(entry) });
        (name.clone(), json!({ "cursorsLedgerId": cursor.cursor_ledger, "markDelete": mark }))
    });
    let date = |at: Option<u64>| at.map(iso8601);
    Ok(json!({
        "version": 0,
        "creationDate": date(created),
        "modificationDate": date(changed),
        "ledgers": ledgers,
        "cursors": cursors.collect::<Map<_, _>>(),
    }))
}

/// Returns a ledger's creation time in milliseconds since the Unix epoch, or `None` if the ledger has been
/// deleted.
async fn created_at(node: &Node, id: LedgerId) -> AdminResult<Option<u64>> {
    let record = node.metadata.get(&ledger_path(id)).await.map_err(StoreError::from)?;
    let record = record.and_then(|record| LedgerMetadata::decode(&record.bytes).ok());
    Ok(record.and_then(|record| u64::try_from(record.ctime_ms?).ok()))
}

/// Formats ledger metadata as BookKeeper's tools print it.
pub(crate) fn shown(record: &LedgerMetadata) -> String {
    let bookies = |(first, bookies): (&EntryId, &Vec<BookieId>)| {
        let names: Vec<String> = bookies.iter().map(ToString::to_string).collect();
        format!("{first}=[{}]", names.join(", "))
    };
    let ensembles: Vec<String> = record.segments.iter().map(bookies).collect();
    format!(
        "LedgerMetadata{{ensembleSize={}, writeQuorumSize={}, ackQuorumSize={}, state={:?}, ensembles={{{}}}}}",
        record.ensemble_size,
        record.write_quorum,
        record.ack_quorum,
        record.state,
        ensembles.join(", ")
    )
}
