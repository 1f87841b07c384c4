//! Finds the topics that have no up-to-date image. It reads their records in pages, and loads no topic.
//!
//! The content of the records is compared and not their versions, which repeat after etcd is restored from a snapshot.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_broker_log::managed_ledger::StoredState;
use magnetar_broker_maintenance::unloaded::{Pages, TopicRecords};
use magnetar_common::layout;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use tokio::sync::Mutex;

use super::definitions::namespaces;
use super::error::BackupError;
use super::moment::Copying;

/// Number of namespaces that are read at a time.
const NAMESPACE_CONCURRENCY: usize = 8;

impl Copying<'_> {
    /// Returns the topics that may differ from their image or have none, without those that could not be copied. Drops the
    /// images of the topics that are gone. No copy may run meanwhile.
    pub(super) async fn changed_topics(&self) -> Result<Vec<TopicName>, BackupError> {
        let job = self.job;
        for image in self.results.lock().images.values_mut() {
            image.is_found = false;
        }
        let namespaces = job.retrying(|| namespaces(&job.service, self.only)).await?;
        let surveys = stream::iter(namespaces).map(|namespace| self.changed_in(namespace));
        let changed: Vec<TopicName> = surveys.buffer_unordered(NAMESPACE_CONCURRENCY).try_concat().await?;
        self.results.lock().images.retain(|_, image| image.is_found);
        Ok(changed)
    }

    async fn changed_in(&self, namespace: NamespaceName) -> Result<Vec<TopicName>, BackupError> {
        let metadata = &self.job.service.metadata;
        let mut changed = Vec::new();
        for scheme in layout::STORED_SCHEMES {
            let pages = Mutex::new(Pages::new(Arc::clone(metadata), namespace.clone(), scheme));
            while let Some(page) = self.job.retrying(|| next_page(&pages)).await? {
                for (topic, records) in page {
                    if self.needs_copy(&topic, records).await {
                        changed.push(topic);
                    }
                }
            }
        }
        Ok(changed)
    }

    async fn needs_copy(&self, topic: &TopicName, records: TopicRecords) -> bool {
        let Some(record) = records.ledgers else { return false };
        let known = {
            let mut results = self.results.lock();
            if results.problems.contains_key(topic) {
                return false;
            }
            let Some(image) = results.images.get_mut(topic) else { return true };
            image.is_found = true;
            image.digest
        };
        if known.is_none() {
            return true;
        }
        let name = topic.managed_ledger_name();
        let state =
            StoredState::read(&self.job.service.metadata, &name, &record.bytes, &records.cursors).await;
        // The copy of an unreadable topic retries, and reports the error.
        !state.is_ok_and(|state| state.digest == known)
    }
}

async fn next_page(pages: &Mutex<Pages>) -> Result<Option<Vec<(TopicName, TopicRecords)>>, BackupError> {
    let mut pages = pages.lock().await;
    Ok(Pages::next(&mut pages).await?)
}
