//! Writes the records of exchanges and queues, and has all brokers read them again.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_metadata::records::Record;
use magnetar_common::metadata::LeaseId;
use magnetar_common::topic_name::NamespaceName;

use crate::QueueLayer;
use crate::definition::Queue;
use crate::error::QueueError;
use crate::topology::{Bindable, BindingRecord, DeclaredQueue, QueueRecord, is_part_of};

impl QueueLayer {
    /// Changes a record, and returns whether it differed. `change` gets the stored record, and may run several times.
    pub(super) async fn change_record<T: Record>(
        &self,
        namespace: &NamespaceName,
        key: &str,
        lease: Option<LeaseId>,
        change: impl FnMut(&mut Option<T>) -> Result<(), QueueError>,
    ) -> Result<bool, QueueError> {
        let is_changed = self.service.records.change(namespace, key, lease, change).await?;
        // A record that was already as wanted is refreshed too, because its writer may not have finished that.
        self.refresh_others(key).await?;
        Ok(is_changed)
    }

    /// Returns the bindings that lead to a queue or an exchange, by this broker's copies.
    pub(crate) fn bindings_to(
        &self,
        namespace: &NamespaceName,
        record: &impl Bindable,
    ) -> Vec<Arc<BindingRecord>> {
        let mut bindings = self.service.records.parts::<BindingRecord>(&record.destination().key(namespace));
        bindings.retain(|binding| binding.destination_id == record.id());
        bindings.extend(record.embedded_records().into_iter().map(Arc::new));
        bindings
    }

    /// Returns the bindings that lead to a queue now.
    pub fn bindings_to_queue(&self, queue: &DeclaredQueue) -> Vec<Arc<BindingRecord>> {
        let current = self.state.topology.current(queue);
        self.bindings_to(queue.namespace(), &current.as_deref().unwrap_or(queue).record)
    }

    /// Returns the work that deletes a queue's record and what depends on it. It is prepared before the queue's topic is
    /// deleted, which may delete those records too, and awaited afterwards.
    pub(crate) fn prepare_deletion(&self, queue: &Queue) -> BoxFuture<'static, Result<(), QueueError>> {
        let Some(queue) = self.state.topology.current(queue) else {
            return std::future::ready(Ok(())).boxed();
        };
        let bindings = self.bindings_to_queue(&queue);
        let layer = self.clone();
        Box::pin(async move {
            layer.delete_queue_record(&queue).await?;
            layer.delete_unused_sources(queue.namespace(), bindings).await
        })
    }

    /// Deletes the record of a queue, and the auto-delete exchanges that only it was bound to.
    pub async fn delete_queue_record(&self, queue: &DeclaredQueue) -> Result<(), QueueError> {
        let bindings = self.delete_record::<QueueRecord>(queue.namespace(), &queue.record).await?;
        self.delete_unused_sources(queue.namespace(), bindings).await
    }

    /// Deletes the record of a queue or an exchange, and then the bindings that led to it, which it returns. The bindings
    /// end with the record, so a failure in between only leaves records for the next sweep.
    pub(super) async fn delete_record<T: Bindable>(
        &self,
        namespace: &NamespaceName,
        known: &T,
    ) -> Result<Vec<Arc<BindingRecord>>, QueueError> {
        let key = known.destination().key(namespace);
        let mut deleted = None;
        let delete = |record: &mut Option<T>| {
            deleted = record.take_if(|record| record.id() == known.id());
            Ok(())
        };
        self.change_record(namespace, &key, None, delete).await?;
        let Some(deleted) = deleted else { return Ok(Vec::new()) };
        self.delete_bindings_to(namespace, &deleted).await
    }

    /// Deletes the records of the bindings that led to a deleted queue or exchange, and returns those bindings.
    pub(super) async fn delete_bindings_to<T: Bindable>(
        &self,
        namespace: &NamespaceName,
        deleted: &T,
    ) -> Result<Vec<Arc<BindingRecord>>, QueueError> {
        let key = deleted.destination().key(namespace);
        let bindings = self.bindings_to(namespace, deleted);
        let mut parts = self.service.records.unreadable(namespace, &[BindingRecord::KIND]);
        parts.retain(|part| is_part_of(part, &key));
        for part in self.service.records.parts::<BindingRecord>(&key) {
            if part.destination_id == deleted.id() {
                parts.push(part.key(namespace));
            }
        }
        self.service.records.delete(&parts).await?;
        Ok(bindings)
    }
}
