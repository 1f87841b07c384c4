//! Tests the statistics and due times that are derived from an unloaded topic's records.

use std::time::Duration;

use magnetar_broker_log::cursor::{Cursor, CursorStore};
use magnetar_broker_log::managed_ledger::test_cluster::{Cluster, NAME, append, small_ledgers};
use magnetar_broker_log::managed_ledger::{MlConfig, Retention};
use magnetar_broker_topic::policies::{AgeQuota, QuotaAction, StorageQuota, TopicPolicies};
use magnetar_broker_topic::retention::TopicRecord;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;

use super::figures::Due;
use super::figures::{Figures, SubscriptionFigures};
use super::records::TopicRecords;
use super::stored_topic::StoredTopic;
use super::{REVISIT_INTERVAL_LONG, REVISIT_INTERVAL_MIN, later, next_visit};

const HOUR: Duration = Duration::from_secs(3600);

/// Writes thirty entries in three closed ledgers, and returns their positions.
async fn topic(cluster: &Cluster) -> Vec<Position> {
    let mut positions = Vec::new();
    for round in 0..3 {
        let mut ml = cluster.open(MlConfig::default()).await;
        positions.extend(append(&mut ml, round * 10..(round + 1) * 10).await);
        ml.close().await.expect("closed");
    }
    positions
}

async fn subscribe(cluster: &Cluster, name: &str, acked: Position) {
    let snapshot = Cursor::new(acked.into()).snapshot();
    let config = MlConfig::default();
    let created = CursorStore::create(&cluster.env, &config, NAME, name, snapshot, Default::default());
    drop(created.await.expect("a cursor"));
}

async fn read_stored(cluster: &Cluster) -> StoredTopic {
    let topic: TopicName = "persistent://public/default/topic".parse().expect("a name");
    let records = TopicRecords::read(&cluster.env.metadata, &topic).await.expect("records");
    StoredTopic::read(
        &cluster.env.metadata,
        topic.as_str(),
        &records.ledgers.expect("a topic"),
        &records.cursors,
    )
    .await
    .expect("a stored topic")
}

#[tokio::test]
async fn backlogs_and_due_times_are_derived_without_opening_ledgers() {
    let cluster = Cluster::start().await;
    let positions = topic(&cluster).await;
    subscribe(&cluster, "ahead", positions[27]).await;
    subscribe(&cluster, "behind", positions[9]).await;
    let stored = read_stored(&cluster).await;
    let backlog = |name: &str, backlog| SubscriptionFigures { name: name.into(), backlog };
    let Figures { storage_bytes, backlog_bytes, subscriptions, .. } = stored.figures().expect("figures");
    assert_eq!(*subscriptions, [backlog("ahead", 2), backlog("behind", 20)]);
    assert!(backlog_bytes > 0 && backlog_bytes < storage_bytes);

    let now_ms = cluster.env.clock.unix_ms();
    let kept = Retention { time: Some(HOUR), size_bytes: None };
    let quota = |bytes, action| Some(StorageQuota { bytes, action });
    let due = |policies: TopicPolicies| stored.due(&policies, &TopicRecord::default(), None, now_ms, now_ms);
    let soon =
        |due: Due| matches!(due, Due::At(at) if at > now_ms && at <= now_ms + HOUR.as_millis() as u64 + 1);
    assert_eq!(
        due(TopicPolicies::default()),
        Due::At(now_ms),
        "both subscriptions have consumed the first ledger"
    );
    let keeps = TopicPolicies { retention: kept, ..Default::default() };
    assert!(soon(due(keeps.clone())), "the ledger is deleted when its retention has passed");
    let for_ever =
        TopicPolicies { retention: Retention { time: None, size_bytes: None }, ..Default::default() };
    assert_eq!(due(for_ever.clone()), Due::Never);
    assert!(soon(due(TopicPolicies { message_ttl: Some(HOUR), ..for_ever.clone() })));
    let old = AgeQuota { age: HOUR, action: QuotaAction::HoldProducers };
    assert_eq!(
        due(TopicPolicies { age_quota: Some(old), ..for_ever.clone() }),
        Due::Never,
        "a quota that only blocks producers needs no maintenance"
    );
    let evicts = TopicPolicies { storage_quota: quota(1, QuotaAction::Evict), ..for_ever.clone() };
    assert_eq!(due(evicts), Due::At(now_ms));
    assert_eq!(
        due(TopicPolicies { storage_quota: quota(1 << 20, QuotaAction::Evict), ..for_ever }),
        Due::Never
    );
    cluster.stop().await;
}

#[tokio::test]
async fn a_topic_without_subscriptions_is_kept_and_an_unclosed_one_must_be_loaded() {
    let cluster = Cluster::start().await;
    let positions = topic(&cluster).await;
    let now_ms = cluster.env.clock.unix_ms();
    let due = async || {
        read_stored(&cluster).await.due(
            &TopicPolicies::default(),
            &TopicRecord::default(),
            None,
            now_ms,
            now_ms,
        )
    };
    let mut ml = cluster.open(small_ledgers()).await;
    ml.trim(None);
    ml.close().await.expect("closed");
    assert_eq!(due().await, Due::Never, "the last ledger is kept for future subscriptions");
    subscribe(&cluster, "s", positions[29]).await;
    assert_eq!(due().await, Due::At(now_ms), "every subscription has consumed the ledger");
    let mut ml = cluster.open(small_ledgers()).await;
    append(&mut ml, 30..31).await;
    assert_eq!(due().await, Due::Unknown);
    assert_eq!(read_stored(&cluster).await.figures(), None);
    drop(ml);
    cluster.stop().await;
}

#[tokio::test]
async fn retention_of_the_last_ledger_and_compaction_are_due_without_a_subscription() {
    let cluster = Cluster::start().await;
    topic(&cluster).await;
    let mut ml = cluster.open(small_ledgers()).await;
    ml.trim(None);
    ml.close().await.expect("closed");
    let stored = read_stored(&cluster).await;
    let now_ms = cluster.env.clock.unix_ms();
    let kept =
        TopicPolicies { retention: Retention { time: Some(HOUR), size_bytes: None }, ..Default::default() };
    assert!(
        matches!(stored.due(&kept, &TopicRecord::default(), None, now_ms, now_ms), Due::At(at) if at > now_ms)
    );

    let threshold = |bytes| TopicPolicies { compaction_threshold: Some(bytes), ..Default::default() };
    assert_eq!([1, 1 << 20].map(|bytes| stored.compaction_ms(&threshold(bytes), None)), [Some(0), None]);
    let own = serde_json::json!({"kafka": {"configs": {"cleanup.policy": "compact", "max.compaction.lag.ms": "500"}}});
    let lagged = TopicPolicies::new(&Default::default(), own.as_object().expect("an object"));
    assert_eq!(stored.compaction_ms(&lagged, Some(now_ms)), Some(now_ms + 500));
    cluster.stop().await;
}

#[tokio::test]
async fn only_work_that_was_due_before_a_visit_delays_the_next_visit_for_long() {
    let cluster = Cluster::start().await;
    topic(&cluster).await;
    let stored = read_stored(&cluster).await;
    let kept =
        TopicPolicies { retention: Retention { time: Some(HOUR), size_bytes: None }, ..Default::default() };
    let due_as_of = |as_of_ms| stored.due(&kept, &TopicRecord::default(), None, as_of_ms, as_of_ms);
    let Due::At(due_ms) = due_as_of(cluster.env.clock.unix_ms()) else { panic!("the retention must end") };

    let ended_ms = due_ms + 100;
    let after_visit = |began_ms| next_visit(due_as_of, &kept, Some(began_ms), ended_ms);
    assert_eq!(after_visit(due_ms - 100), Due::At(later(ended_ms, REVISIT_INTERVAL_MIN)));
    assert_eq!(after_visit(due_ms + 50), Due::At(later(ended_ms, REVISIT_INTERVAL_LONG)));
    cluster.stop().await;
}
