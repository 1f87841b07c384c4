//! Sets up namespaces for the tests of this crate and of those above it.

use std::sync::Arc;

use magnetar_common::metadata::{MemoryStore, SharedMetadata};
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::{ClusterData, NamespaceStore, bootstrap};

pub fn topic(name: &str) -> TopicName {
    name.parse().expect("a topic name")
}

pub fn namespace(name: &str) -> NamespaceName {
    name.parse().expect("a namespace")
}

pub async fn new_cluster() -> (SharedMetadata, NamespaceStore) {
    let metadata: SharedMetadata = Arc::new(MemoryStore::new());
    bootstrap(&metadata, "standalone", &ClusterData::default(), 4).await.expect("the first start");
    (Arc::clone(&metadata), NamespaceStore::new(metadata))
}
