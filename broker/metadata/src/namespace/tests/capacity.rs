//! Tests the refusals for a tenant's metadata quota and for a metadata store that is nearly full.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_topic::accounts::{Accounts, Limit};
use magnetar_common::clock::ManualClock;
use magnetar_common::metadata::Space;

use super::*;

/// Returns a store whose tenants may have four records.
async fn with_small_quota(clock: Arc<ManualClock>) -> (SharedMetadata, NamespaceStore) {
    let (metadata, store) = new_cluster().await;
    let accounts = Accounts::new(1 << 30);
    accounts.change_limits(|limits| limits.set_default(Limit::MetadataBytes, 2_048));
    (metadata, store.with_metadata_quotas(accounts, clock))
}

fn is_refused(result: Result<(), StoreError>, reason: &str) -> bool {
    matches!(result, Err(StoreError::Invalid(text)) if text.contains(reason))
}

fn partitioned(partitions: u32) -> PartitionedTopicMetadata {
    PartitionedTopicMetadata { partitions, ..PartitionedTopicMetadata::default() }
}

#[tokio::test]
async fn topics_partitions_and_subscriptions_count_against_their_tenants_quota() {
    let clock = ManualClock::new();
    let (metadata, store) = with_small_quota(Arc::clone(&clock)).await;
    let quota = Limit::MetadataBytes.setting();
    write_topic(&metadata, "old").await;
    write_topic(&metadata, "publicity/default/other").await;
    let cursor = layout::cursor(&topic("old").managed_ledger_name(), "s");
    metadata.put(&cursor, bytes::Bytes::new(), Expect::Missing).await.expect("a put");

    assert!(is_refused(store.create_partitioned(&topic("wide"), &partitioned(3), 100).await, quota));
    store.create_partitioned(&topic("wide"), &partitioned(1), 100).await.expect("the third record");
    store.check_addition_to(&topic("wide-partition-0")).await.expect("the fourth record");
    write_topic(&metadata, "wide-partition-0").await;
    assert!(is_refused(store.check_topic_limit_for(&topic("new"), 1).await, quota));
    let again = store.create_partitioned(&topic("wide"), &partitioned(1), 100).await;
    assert!(matches!(again, Err(StoreError::Exists(_))), "{again:?}");
    store.check_topic_limit_for(&topic("publicity/default/new"), 1).await.expect("another tenant has room");

    metadata.delete(&cursor, Expect::Any).await.expect("a deletion");
    clock.advance(Duration::from_secs(2));
    store.check_topic_limit_for(&topic("new"), 1).await.expect("the deletion has made room");
}

#[tokio::test]
async fn the_topics_of_a_tenant_over_its_quota_get_subscriptions_up_to_twice_the_quota() {
    let (metadata, store) = with_small_quota(ManualClock::new()).await;
    let quota = Limit::MetadataBytes.setting();
    for number in 0..7 {
        write_topic(&metadata, &format!("old-{number}")).await;
    }
    assert!(is_refused(store.check_topic_limit_for(&topic("new"), 1).await, quota));
    store.check_addition_to(&topic("old-0")).await.expect("the eighth record");
    assert!(is_refused(store.check_addition_to(&topic("old-0")).await, quota));
}

#[tokio::test]
async fn a_tenant_is_counted_again_only_after_a_share_of_its_quota() {
    const QUOTA_RECORDS: u64 = 6_400;
    let (metadata, store) = new_cluster().await;
    let accounts = Accounts::new(1 << 30);
    accounts.change_limits(|limits| limits.set_default(Limit::MetadataBytes, QUOTA_RECORDS * 512));
    let store = store.with_metadata_quotas(accounts, ManualClock::new());
    store.check_topic_limit_for(&topic("new"), 1).await.expect("the tenant has no topic");
    // Only a new count shows that other brokers have used up the quota.
    for number in 0..QUOTA_RECORDS {
        write_topic(&metadata, &format!("other-{number}")).await;
    }
    let mut admitted = 1;
    while store.check_topic_limit_for(&topic("new"), 1).await.is_ok() {
        admitted += 1;
    }
    assert_eq!(admitted, 16 + QUOTA_RECORDS / 64);
}

#[tokio::test]
async fn a_filling_store_refuses_new_topics_first_and_an_unknown_size_refuses_nothing() {
    let (_, store) = new_cluster().await;
    let using = |used_bytes| SpaceState::Known(Space { used_bytes, quota_bytes: 100 });
    let cases = [
        (using(79), [false, false]),
        (using(80), [true, false]),
        (using(90), [true, true]),
        (SpaceState::Unknown("no metrics".into()), [false, false]),
    ];
    for (state, expected) in cases {
        *store.space.lock() = state;
        let new = store.check_topic_limit_for(&topic("new"), 1).await;
        let addition = store.check_addition_to(&topic("old")).await;
        assert_eq!([is_refused(new, "nearly full"), is_refused(addition, "nearly full")], expected);
        store.check_topic_limit_for(&topic("pulsar/system/new"), 1).await.expect("the system is exempt");
        let again = store.create_namespace(&namespace("public/default"), &Policies::default()).await;
        assert!(matches!(again, Err(StoreError::Exists(_))), "{again:?}");
    }
}
