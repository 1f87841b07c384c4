//! Tests the namespace store against the in-memory metadata store.

mod capacity;
mod store;

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, SharedMetadata};
use magnetar_common::topic_name::Domain;

use super::testing::{namespace, new_cluster, topic};
use super::*;

async fn write_topic(metadata: &SharedMetadata, name: &str) {
    let key = layout::managed_ledger(&topic(name).managed_ledger_name());
    metadata.put(&key, bytes::Bytes::new(), Expect::Any).await.expect("a put");
}
