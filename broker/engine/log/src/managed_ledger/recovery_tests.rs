//! Tests the metadata requests with which a new owner recovers the log and the cursor of one that has crashed.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_common::metadata::intercepting::{Interceptor, StoreFuture};
use magnetar_common::metadata::{Expect, MetadataError, MetadataStore, Op, SharedMetadata, Value, Version};
use magnetar_common::{Environment, layout};
use magnetar_ledger::{Client, ClientConfig};
use magnetar_proto_bookkeeper::metadata_format;
use magnetar_proto_bookkeeper::paths::parse_ledger_path;
use parking_lot::Mutex;

use super::test_cluster::{Cluster, NAME, append, payload, read_all};
use super::{Conditions, ManagedLedger, MlConfig, MlEnv};
use crate::cursor::{Cursor, CursorStore};

const OWNER: &str = "/owner";

/// A store that describes each transaction, and each read of a topic's records, in one line.
struct RecordingStore {
    store: SharedMetadata,
    requests: Mutex<Vec<String>>,
}

fn kind_of(key: &str) -> Option<&'static str> {
    match key {
        OWNER => Some("owner"),
        _ if key == layout::managed_ledger(NAME) => Some("log"),
        _ if key == layout::cursor(NAME, "s") => Some("cursor"),
        _ => parse_ledger_path(key).map(|_| "ledger"),
    }
}

impl Interceptor for RecordingStore {
    fn inner(&self) -> &dyn MetadataStore {
        &*self.store
    }

    fn on_get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<Value>> {
        self.requests.lock().extend(kind_of(key).map(|kind| format!("get {kind}")));
        self.store.get(key)
    }

    fn on_transact(&self, ops: Vec<Op>) -> StoreFuture<'_, Vec<Option<Version>>> {
        let describe = |op: &Op| {
            let verb = match op {
                Op::Put { .. } => "put",
                Op::Delete { .. } => "delete",
                Op::Check { .. } => "check",
            };
            format!("{verb} {}", kind_of(op.key()).unwrap_or(op.key()))
        };
        self.requests.lock().push(Vec::from_iter(ops.iter().map(describe)).join(", "));
        self.store.transact(ops)
    }
}

/// The time that the topics of a dead broker are unavailable is proportional to these requests.
#[tokio::test]
async fn a_recovered_ledger_is_closed_or_deleted_together_with_the_record_that_lists_it() {
    let cluster = Cluster::start().await;
    let config = MlConfig::default();
    let mut crashed = cluster.open(config.clone()).await;
    let positions = append(&mut crashed, 0..3).await;
    let start = Cursor::new(crashed.ledgers().earliest()).snapshot();
    let created = CursorStore::create(&cluster.env, &config, NAME, "s", start, Default::default()).await;
    let cursor = Cursor::new(positions[1].into());
    created.unwrap().persist(cursor.snapshot()).await.unwrap();
    drop(crashed);

    let version = cluster.env.metadata.put(OWNER, Bytes::new(), Expect::Missing).await.unwrap();
    let check = Op::Check { key: OWNER.to_owned(), expect: Expect::Version(version) };
    let conditions = Conditions { to_open: vec![check], to_create: None };
    let store = Arc::new(RecordingStore { store: cluster.env.metadata.clone(), requests: Mutex::default() });
    let metadata: SharedMetadata = store.clone();
    let ledgers =
        Client::new(metadata.clone(), Environment::system(), ClientConfig::default()).await.unwrap();
    let env = MlEnv { ledgers, metadata, ..cluster.env.clone() };
    let take_requests = || std::mem::take(&mut *store.requests.lock());

    let mut found = ManagedLedger::look(&env, NAME, true).await.unwrap();
    let listed = CursorStore::list(&env, NAME).await.unwrap().pop();
    assert!(found.check(&conditions, &env.metadata).await.unwrap());
    let log = ManagedLedger::open_if(env.clone(), NAME, config.clone(), found, &conditions).await;
    let log = log.unwrap().expect("the conditions hold");
    assert_eq!(
        take_requests(),
        [
            "get log",
            "check owner",
            "get ledger",
            "put ledger",
            "put log, check owner, put ledger, put ledger"
        ]
    );
    let taken = CursorStore::take_over_if(&env, &config, NAME, "s", listed, &conditions).await.unwrap();
    assert_eq!(take_requests(), ["get ledger", "put ledger", "put cursor, delete ledger"]);

    assert_eq!(taken.restore(log.ledgers()).1.mark_delete(), cursor.mark_delete());
    assert_eq!(read_all(&log).await.len(), 3);
    let state = env.ledgers.metadata(positions[2].ledger_id).await.unwrap().state;
    let metadata_format::LedgerState::Closed { last_entry, .. } = state else { panic!("{state:?}") };
    assert_eq!(last_entry, Some(positions[2].entry_id));
    cluster.stop().await;
}

#[tokio::test]
async fn an_end_cannot_be_stored_once_another_recovery_has_closed_the_ledger() {
    let cluster = Cluster::start().await;
    let config = MlConfig::default();
    let mut crashed = cluster.open(config.clone()).await;
    let id = append(&mut crashed, 0..3).await[0].ledger_id;
    drop(crashed);
    let ledgers = &cluster.env.ledgers;

    let end = ledgers.find_end(id, &config.password).await.unwrap();
    assert_eq!(end.known_last_payload(), Some(payload(2)));
    ledgers.recover(id, &config.password).await.unwrap();
    for op in [end.closing().expect("the ledger was in recovery"), end.deletion()] {
        let outcome = cluster.env.metadata.transact(vec![op]).await;
        assert!(matches!(outcome, Err(MetadataError::Conflict { .. })), "{outcome:?}");
    }

    let closed = ledgers.find_end(id, &config.password).await.unwrap();
    assert_eq!(closed.closing(), None);
    assert_eq!(closed.last_payload().await.unwrap(), Some(payload(2)));
    cluster.stop().await;
}
