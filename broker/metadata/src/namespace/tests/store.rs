//! Tests the records of clusters, tenants, namespaces, partitioned topics and schemas.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use magnetar_broker_message::schemas::Strategy;
use magnetar_common::clock::ManualClock;
use magnetar_common::metadata::intercepting::{Interceptor, StoreFuture};
use magnetar_common::metadata::{Expect, MetadataStore, Value};
use magnetar_proto_pulsar::api;

use super::*;
use crate::schemas::SchemaRegistry;

const PARTITIONS_MAX: u32 = 100;

#[tokio::test]
async fn the_first_start_writes_what_clients_need_and_later_ones_nothing() {
    let (metadata, store) = new_cluster().await;
    assert_eq!(store.clusters().await.expect("clusters"), ["standalone"]);
    assert_eq!(store.tenants().await.expect("tenants"), ["public", "pulsar"]);
    let policies = store.namespace(&namespace("public/default")).await.expect("a read").expect("it exists");
    assert_eq!((policies.bundles.count(), policies.replication_clusters), (4, vec!["standalone".to_owned()]));

    store.delete_namespace(&namespace("public/default")).await.expect("it is empty");
    bootstrap(&metadata, "standalone", &ClusterData::default(), 4).await.expect("the second start");
    assert_eq!(store.namespace(&namespace("public/default")).await.expect("a read"), None);
}

/// Metadata from the previous release has no cluster name, so the name is inferred from the system tenant's
/// records.
#[tokio::test]
async fn a_broker_of_another_cluster_is_refused_although_that_has_a_record_here() {
    for has_name in [true, false] {
        let (metadata, store) = new_cluster().await;
        let geo = ClusterData { service_url: Some("http://far:8080".into()), ..ClusterData::default() };
        store.create_cluster("prod", &geo).await.expect("a cluster to replicate to");
        if !has_name {
            metadata.delete("/magnetar/cluster", Expect::Any).await.expect("it was there");
        }
        for other in ["prod", "nobody"] {
            let refused = bootstrap(&metadata, other, &ClusterData::default(), 4).await;
            let text = refused.expect_err("the metadata belongs to another cluster").to_string();
            assert!(text.contains(other) && text.contains("--cluster standalone"), "{text}");
        }
        assert_eq!(
            store.clusters().await.expect("clusters"),
            ["prod", "standalone"],
            "the rejected broker created no cluster"
        );
        bootstrap(&metadata, "standalone", &ClusterData::default(), 4)
            .await
            .expect("a broker of the same cluster starts");
    }
}

#[tokio::test]
async fn records_are_pulsars_json_and_keep_what_we_do_not_know() {
    let (metadata, store) = new_cluster().await;
    let key = "/admin/policies/public/default";
    let json = br#"{"replication_clusters":["standalone"],"message_ttl_in_seconds":60,
        "bundles":{"boundaries":["0x00000000","0xffffffff"],"numBundles":1}}"#;
    metadata.put(key, bytes::Bytes::from_static(json), Expect::Any).await.expect("a put");
    let change = |policies: &mut Policies| {
        policies.replication_clusters.clear();
        Ok(())
    };
    let changed = store.update_namespace(&namespace("public/default"), change).await.expect("an update");
    assert_eq!(changed.others.get("message_ttl_in_seconds"), Some(&60.into()));
    assert_eq!(store.namespace(&namespace("public/default")).await.expect("a read"), Some(changed));
}

#[tokio::test]
async fn children_need_their_parents_and_parents_outlive_their_children() {
    let (metadata, store) = new_cluster().await;
    let orphan = store.create_namespace(&namespace("nobody/x"), &Policies::default()).await;
    assert!(matches!(orphan, Err(StoreError::NotFound(_))), "{orphan:?}");
    assert!(matches!(store.delete_tenant("public").await, Err(StoreError::NotEmpty(_))));

    write_topic(&metadata, "a").await;
    assert!(matches!(
        store.delete_namespace(&namespace("public/default")).await,
        Err(StoreError::NotEmpty(_))
    ));

    let unknown_cluster = TenantInfo { allowed_clusters: vec!["mars".into()], ..TenantInfo::default() };
    assert!(matches!(store.create_tenant("t", &unknown_cluster).await, Err(StoreError::Invalid(_))));
    store.create_tenant("t", &TenantInfo::default()).await.expect("a new tenant");
    assert!(matches!(store.create_tenant("t", &TenantInfo::default()).await, Err(StoreError::Exists(_))));
    store.create_namespace(&namespace("t/n"), &Policies::default()).await.expect("a new namespace");
    assert_eq!(store.namespaces("t").await.expect("namespaces"), [namespace("t/n")]);
}

#[tokio::test]
async fn topics_are_listed_by_their_full_names() {
    let (metadata, store) = new_cluster().await;
    for name in ["b", "persistent://public/default/a/with slash", "p-partition-0"] {
        write_topic(&metadata, name).await;
    }
    write_topic(&metadata, "pulsar/system/other").await;
    // A cursor's record is stored below its topic's record, and must not be listed as a topic.
    metadata
        .put("/managed-ledgers/public/default/persistent/b/sub", bytes::Bytes::new(), Expect::Any)
        .await
        .expect("a put");
    let topics = store.topics(&namespace("public/default")).await.expect("topics");
    assert_eq!(
        topics,
        [topic("persistent://public/default/a/with slash"), topic("b"), topic("p-partition-0")]
    );

    let record = PartitionedTopicMetadata { partitions: 2, ..Default::default() };
    store.create_partitioned(&topic("p"), &record, PARTITIONS_MAX).await.expect("a new topic");
    let topics = store.topics(&namespace("public/default")).await.expect("topics");
    assert_eq!(topics[2..], [topic("p-partition-0"), topic("p-partition-1")]);
    assert!(store.topics(&namespace("no/where")).await.expect("topics").is_empty());
}

#[tokio::test]
async fn partitions_only_grow() {
    let (_, store) = new_cluster().await;
    let name = topic("p");
    let record = |partitions| PartitionedTopicMetadata { partitions, ..Default::default() };
    for wrong in [0, PARTITIONS_MAX + 1] {
        let refused = store.create_partitioned(&name, &record(wrong), PARTITIONS_MAX).await;
        assert!(matches!(refused, Err(StoreError::Invalid(_))), "{refused:?}");
    }
    store.create_partitioned(&name, &record(3), PARTITIONS_MAX).await.expect("a new topic");
    assert!(matches!(store.grow_partitions(&name, 2, PARTITIONS_MAX).await, Err(StoreError::Invalid(_))));
    store.grow_partitions(&name, 5, PARTITIONS_MAX).await.expect("more partitions");
    assert_eq!(store.partitions(&name).await.expect("a read").map(|record| record.partitions), Some(5));
    let listed =
        async |domain| store.partitioned_topics(domain, &namespace("public/default")).await.expect("a list");
    assert_eq!((listed(Domain::Persistent).await, listed(Domain::NonPersistent).await), (vec![name], vec![]));
}

/// The Go client puts its producer's schema version in each message, and fetches that version to read the
/// message.
#[tokio::test]
async fn a_schema_of_bytes_has_a_version_and_hides_no_other() {
    let (metadata, _) = new_cluster().await;
    let schemas = SchemaRegistry::new(metadata, ManualClock::new());
    let of = |kind: api::schema::Type| api::Schema { r#type: kind as i32, ..Default::default() };
    let bytes = of(api::schema::Type::None);
    let text = of(api::schema::Type::String);
    let add = async |name, schema| schemas.add(&topic(name), schema, Strategy::Full).await.expect("an add");
    let latest = async |name| schemas.latest(&topic(name)).await.expect("a read").map(|(version, _)| version);
    assert_eq!([add("t", &text).await, add("t", &bytes).await, add("t", &bytes).await], [0, 1, 1]);
    let found = schemas.version(&topic("t"), 1).await.expect("a read").expect("it is there");
    assert_eq!((latest("t").await, found.schema), (Some(0), bytes.clone()));

    assert_eq!((add("other", &bytes).await, latest("other").await), (0, Some(0)));
    schemas
        .check_consumer(&topic("other"), &text, Strategy::Full, true)
        .await
        .expect("the first typed schema is accepted");
    assert_eq!(latest("other").await, Some(1));
}

#[tokio::test]
async fn the_same_schema_keeps_its_version() {
    let (metadata, _) = new_cluster().await;
    let schemas = SchemaRegistry::new(metadata, ManualClock::new());
    let schema = |data: &'static [u8]| api::Schema {
        name: "s".into(),
        schema_data: bytes::Bytes::from_static(data),
        r#type: api::schema::Type::External as i32,
        properties: Vec::new(),
    };
    let add = async |data: &'static [u8]| {
        let added = schemas.add(&topic("t-partition-3"), &schema(data), Strategy::AlwaysCompatible).await;
        added.expect("an add")
    };
    assert_eq!([add(b"one").await, add(b"two").await, add(b"one").await], [0, 1, 0]);
    let (latest, record) = schemas.latest(&topic("t")).await.expect("a read").expect("there are two");
    assert_eq!((latest, &record.schema.schema_data[..]), (1, &b"two"[..]));
    assert_eq!(schemas.version(&topic("t"), 7).await.expect("a read"), None);

    // Stored messages still refer to version 1.
    assert_eq!(schemas.delete(&topic("t"), false).await.expect("a delete"), 2);
    assert_eq!(schemas.latest(&topic("t")).await.expect("a read"), None);
    assert_eq!(add(b"two").await, 3);
    let data = async |version| {
        let found = schemas.version(&topic("t"), version).await.expect("a read");
        found.map(|record| record.schema.schema_data)
    };
    assert_eq!((data(1).await.as_deref(), data(2).await), (Some(&b"two"[..]), None));
    assert_eq!(schemas.delete(&topic("t"), true).await.expect("a delete"), 4);
    assert_eq!((data(1).await, data(3).await, add(b"one").await), (None, None, 5));
    schemas.forget(&topic("t")).await.expect("a delete");
    assert_eq!(add(b"one").await, 0);
}

/// A store that counts its scans, and refuses to list all children of a key.
struct ScanCounter(SharedMetadata, AtomicUsize);

impl Interceptor for ScanCounter {
    fn inner(&self) -> &dyn MetadataStore {
        &*self.0
    }

    fn on_children<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Vec<String>> {
        panic!("{key} was listed")
    }

    fn on_scan<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&'a str>,
        limit: usize,
    ) -> StoreFuture<'a, Vec<(String, Value)>> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.scan(prefix, after, limit)
    }
}

#[tokio::test]
async fn the_check_for_emptiness_stops_at_the_first_topic_that_is_not_internal() {
    let (metadata, _) = new_cluster().await;
    let counter = Arc::new(ScanCounter(Arc::clone(&metadata), AtomicUsize::new(0)));
    let store = NamespaceStore::new(Arc::clone(&counter) as SharedMetadata);
    let target = Target::Namespace(namespace("public/default"));
    write_topic(&metadata, "persistent://public/default/__rocketmq_half").await;
    store.check_empty(&target).await.expect("an internal topic does not count");
    let scans = counter.1.swap(0, Ordering::Relaxed);
    for number in 0..2_000 {
        write_topic(&metadata, &format!("persistent://public/default/t{number}")).await;
    }
    assert!(matches!(store.check_empty(&target).await, Err(StoreError::NotEmpty(_))));
    assert_eq!(counter.1.load(Ordering::Relaxed), scans);
}

#[tokio::test]
async fn a_scan_finds_the_same_names_as_a_listing_at_one_revision() {
    let (metadata, store) = new_cluster().await;
    let parent = layout::managed_ledgers(&namespace("public/default"));
    for number in 0..300 {
        for suffix in ["", "/cursor", "-partition-0"] {
            metadata
                .put(&format!("{parent}/t{number}{suffix}"), "".into(), Expect::Missing)
                .await
                .expect("a put");
        }
    }
    let scanned = store.records.scanned_names(&format!("{parent}/")).await.expect("a scan");
    assert_eq!(scanned, store.records.names(&parent).await.expect("a listing"));
}
