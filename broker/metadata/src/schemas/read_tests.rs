//! Tests that the schema index bounds the number of records that a request reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use magnetar_broker_message::schemas::Strategy;
use magnetar_common::clock::ManualClock;
use magnetar_common::metadata::intercepting::{Interceptor, StoreFuture};
use magnetar_common::metadata::{MemoryStore, SharedMetadata};
use magnetar_common::metadata::{MetadataStore, Value};
use magnetar_proto_pulsar::api;

use super::SchemaRegistry;
use crate::namespace::testing::topic;

/// A metadata store that counts the records that are read.
struct CountingStore(MemoryStore, AtomicUsize);

impl Interceptor for CountingStore {
    fn inner(&self) -> &dyn MetadataStore {
        &self.0
    }

    fn on_get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<Value>> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.get(key)
    }

    fn on_scan<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&'a str>,
        limit: usize,
    ) -> StoreFuture<'a, Vec<(String, Value)>> {
        Box::pin(async move {
            let page = self.0.scan(prefix, after, limit).await?;
            self.1.fetch_add(page.len(), Ordering::Relaxed);
            Ok(page)
        })
    }
}

/// Returns a schema that is compatible with those of all other numbers.
fn schema(number: u64, doc: &str) -> api::Schema {
    let field = serde_json::json!({"name": format!("f{number}"), "type": "int", "default": 0});
    let record = serde_json::json!({"type": "record", "name": "R", "doc": doc, "fields": [field]});
    api::Schema {
        schema_data: record.to_string().into(),
        r#type: api::schema::Type::Avro.into(),
        ..Default::default()
    }
}

async fn add(registry: &SchemaRegistry, number: u64) -> u64 {
    registry.add(&topic("t"), &schema(number, ""), Strategy::Full).await.expect("a compatible schema")
}

#[tokio::test]
async fn adding_a_version_reads_a_constant_number_of_records() {
    let store = Arc::new(CountingStore(MemoryStore::new(), AtomicUsize::new(0)));
    let registry = SchemaRegistry::new(store.clone(), ManualClock::new());
    for number in 0..200 {
        assert_eq!(add(&registry, number).await, number);
    }
    assert_eq!(add(&registry, 3).await, 3);
    let reads = store.1.load(Ordering::Relaxed);
    assert!(reads <= 3 * 200, "{reads} records were read");

    let restarted = SchemaRegistry::new(store, ManualClock::new());
    for number in [0, 63, 64, 199] {
        let found = restarted.find(&topic("t"), &schema(number, "written in another way")).await;
        assert_eq!(found.expect("a read"), Some(number));
    }
}

#[tokio::test]
async fn a_broker_sees_what_another_one_has_added_deleted_or_replaced() {
    let metadata: SharedMetadata = Arc::new(MemoryStore::new());
    let [here, there] = [(); 2].map(|()| SchemaRegistry::new(Arc::clone(&metadata), ManualClock::new()));
    assert_eq!([add(&here, 10).await, add(&there, 11).await, add(&here, 11).await], [0, 1, 1]);

    // The new topic ends with the same schema under the same number.
    there.forget(&topic("t")).await.expect("a deletion");
    assert_eq!([add(&there, 12).await, add(&there, 11).await], [0, 1]);
    assert_eq!([add(&here, 12).await, add(&here, 10).await], [0, 2]);

    for (with_versions, next) in [(false, 4), (true, 6)] {
        there.delete(&topic("t"), with_versions).await.expect("a deletion");
        assert_eq!(here.latest(&topic("t")).await.expect("a read"), None);
        assert_eq!(add(&here, 10).await, next);
    }
}
