//! Tests the store of records over a metadata store in memory.

use std::sync::Arc;

use magnetar_broker_topic::accounts::{Accounts, Limit, Purpose};
use magnetar_common::clock::{ManualClock, SharedClock};
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MemoryStore, SharedMetadata};
use magnetar_common::topic_name::NamespaceName;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::*;
use crate::namespace::{NamespaceStore, StoreError};

/// A record whose numbers may be moved into parts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct List {
    numbers: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Number {
    number: u64,
}

impl Record for List {
    const KIND: &str = "lists";
    const FORMAT: &str = "list-1";
    const BYTES_MAX: usize = 2_000;
    const LIMIT: Option<Limit> = Some(Limit::Queues);

    fn memory_bytes(&self) -> usize {
        1_000 * self.numbers.len()
    }

    fn embeds_parts(&self) -> bool {
        !self.numbers.is_empty()
    }
}

impl Record for Number {
    const KIND: &str = "numbers";
    const FORMAT: &str = "number-1";
    const BYTES_MAX: usize = 100;
    const LIMIT: Option<Limit> = Some(Limit::Bindings);

    fn memory_bytes(&self) -> usize {
        1_000
    }
}

struct Site {
    metadata: SharedMetadata,
    accounts: Accounts,
    store: Arc<RecordStore>,
    /// The total of the numbers in all copies, after each change.
    totals: Arc<Mutex<Vec<usize>>>,
}

fn namespace(tenant: &str) -> NamespaceName {
    NamespaceName::new(tenant, "n").unwrap()
}

fn key(tenant: &str, name: &str) -> String {
    key_of::<List>(&namespace(tenant), name)
}

impl Site {
    async fn start() -> Site {
        let metadata: SharedMetadata = Arc::new(MemoryStore::new());
        for tenant in ["a", "b"] {
            metadata.put(&layout::namespace(&namespace(tenant)), "{}".into(), Expect::Any).await.unwrap();
        }
        let accounts = Accounts::new(8 << 20);
        let store = Arc::new(RecordStore::new(NamespaceStore::new(Arc::clone(&metadata)), accounts.clone()));
        let totals = Arc::new(Mutex::new(vec![0]));
        let types =
            vec![counting::<List>(&totals, |list| list.numbers.len()), counting::<Number>(&totals, |_| 1)];
        let followed = Arc::clone(&store);
        tokio::spawn(async move {
            followed.follow(types, &Default::default(), &(ManualClock::new() as SharedClock)).await
        });
        store.loaded().await;
        Site { metadata, accounts, store, totals }
    }

    async fn set(&self, tenant: &str, name: &str, numbers: Option<u64>) -> Result<bool, StoreError> {
        let change = |list: &mut Option<List>| {
            *list = numbers.map(|count| List { numbers: (0..count).collect() });
            Ok(())
        };
        self.store.change(&namespace(tenant), &key(tenant, name), None, change).await
    }

    fn total(&self) -> usize {
        *self.totals.lock().last().unwrap()
    }
}

fn counting<T: Record>(totals: &Arc<Mutex<Vec<usize>>>, count: fn(&T) -> usize) -> RecordType {
    let totals = Arc::clone(totals);
    RecordType::observed::<T>(move |Update { before, after, .. }| {
        let mut totals = totals.lock();
        let total =
            totals.last().unwrap() + after.as_deref().map_or(0, count) - before.as_deref().map_or(0, count);
        totals.push(total);
        Ok(())
    })
}

#[tokio::test]
async fn each_limit_refuses_growth_for_its_own_tenant_only_and_is_released_with_the_records() {
    let limits = [("maxQueuesPerTenant", 3), ("maxMetadataBytesPerTenant", 2_000), ("memory", 0)];
    for (name, max) in limits {
        let site = Site::start().await;
        site.accounts.change_limits(|limits| limits.set_cluster(&json!({ name: max })));
        let mut created = 0;
        let refusal = loop {
            match site.set("a", &created.to_string(), Some(100)).await {
                Ok(_) => created += 1,
                Err(error) => break error.to_string(),
            }
            assert!(created <= 10, "{name}");
        };
        assert!(refusal.contains(name) && created >= 3, "{refusal}");
        assert!(site.set("b", "other", Some(100)).await.unwrap());
        assert!(site.set("a", "0", Some(99)).await.unwrap());
        for number in 0..created {
            site.set("a", &number.to_string(), None).await.unwrap();
        }
        let account = site.accounts.of_tenant("a");
        assert_eq!(account.held(Purpose::Definitions), 0);
        assert_eq!(Limit::ALL.map(|limit| account.counted(limit)), [0; Limit::ALL.len()]);
    }
}

#[tokio::test]
async fn a_record_beyond_the_size_of_its_type_is_refused() {
    let site = Site::start().await;
    assert!(site.set("a", "large", Some(600)).await.unwrap_err().to_string().contains("limit is 2000"));
}

#[tokio::test]
async fn an_unreadable_record_is_an_error_or_keeps_its_earlier_form_and_stops_no_other() {
    let site = Site::start().await;
    site.set("a", "earlier", Some(1)).await.unwrap();
    for (name, value) in [("earlier", "{"), ("newer", r#"{"format":"list-2","numbers":[]}"#)] {
        site.metadata.put(&key("a", name), value.into(), Expect::Any).await.unwrap();
        site.store.refresh(&key("a", name)).await.unwrap();
    }
    site.store.refresh(&key("a", "")).await.unwrap();
    site.set("a", "other", Some(2)).await.unwrap();
    let count = |name| site.store.get::<List>(&key("a", name)).ok().map(|list| list.unwrap().numbers.len());
    assert_eq!(["earlier", "newer", "other"].map(count), [Some(1), None, Some(2)]);
}

#[tokio::test]
async fn the_content_of_a_record_is_never_missing_while_it_moves_into_parts() {
    let site = Site::start().await;
    site.set("a", "list", Some(250)).await.unwrap();
    let parent = key("a", "list");
    let stored = site.store.read::<List>(&parent).await.unwrap().unwrap();
    let parts = Vec::from_iter(
        (0..250).map(|number| (part_key_of::<Number>(&parent, &format!("{number:03}")), Number { number })),
    );
    *site.totals.lock() = vec![250];
    assert!(site.store.split(&namespace("a"), &stored, &parts, &List { numbers: Vec::new() }).await.unwrap());
    site.store.refresh(&parent).await.unwrap();
    let lowest = site.totals.lock().iter().copied().min();
    assert_eq!((lowest, site.total()), (Some(250), 250));
    assert_eq!(site.store.parts::<Number>(&parent).len(), 250);
    assert!(!site.store.add_part(&namespace("a"), &stored, &parts[0].0, &parts[0].1).await.unwrap());
}

#[tokio::test]
async fn the_copies_catch_up_after_more_changes_than_a_watch_holds() {
    const COUNT: usize = 3_000;
    let site = Site::start().await;
    let keys = Vec::from_iter((0..COUNT).map(|number| key("a", &number.to_string())));
    for key in &keys {
        site.metadata.put(key, r#"{"format":"list-1","numbers":[1]}"#.into(), Expect::Any).await.unwrap();
    }
    while site.total() < COUNT {
        tokio::task::yield_now().await;
    }
    assert_eq!(site.store.delete(&keys[1..]).await.unwrap(), COUNT - 1);
    while site.total() > 1 {
        tokio::task::yield_now().await;
    }
    assert!(site.store.get::<List>(&keys[0]).unwrap().is_some());
}
