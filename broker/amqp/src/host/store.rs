//! Writes the records of exchanges and queues, and has all brokers read them again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_core::calls::{Broken, Contract};
use magnetar_broker_core::lookup::Owner;
use magnetar_broker_core::records::Record;
use magnetar_common::metadata::{Lease, LeaseId};
use magnetar_common::topic_name::NamespaceName;
use parking_lot::Mutex;

use crate::Amqp;
use crate::calls::{Answer, Calls, Request};
use crate::exception::Exception;
use crate::topology::{Bindable, BindingRecord, ExchangeRecord, Home, Queue, QueueRecord, is_part_of};

/// Delay before the removal of an earlier process's queues is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time to live of the records of a broker's queues in memory. It outlasts an outage of the metadata store, and
/// [`RemoveDeadQueues`](super::RemoveDeadQueues) removes the queues of a failed broker sooner.
const LEASE_TTL: Duration = Duration::from_secs(3_600);

/// The lease of the records of the queues in this broker's memory. It is granted for the first such queue.
#[derive(Default)]
pub(crate) struct MemoryLease(Mutex<Option<Arc<Lease>>>);

impl MemoryLease {
    pub(super) async fn id(&self, amqp: &Amqp) -> Result<LeaseId, Exception> {
        let alive =
            |lease: &Option<Arc<Lease>>| lease.clone().filter(|lease| lease.lost().now_or_never().is_none());
        if let Some(lease) = alive(&self.0.lock()) {
            return Ok(lease.id());
        }
        let granted = Arc::new(amqp.service.metadata.grant_lease(LEASE_TTL).await?);
        let mut current = self.0.lock();
        let lease = alive(&current).unwrap_or(granted);
        Ok(current.insert(lease).id())
    }

    /// Revokes the lease in the background.
    pub(crate) fn end(&self) {
        self.0.lock().take();
    }
}

impl Amqp {
    /// Waits for the copies of all records, and then lets clients use them.
    pub(crate) async fn load_topology(&self) {
        let records = &self.service.records;
        let topology = &self.state.topology;
        records.loaded().await;
        // The queues in the memory of this broker's previous process are gone, although its lease may still exist.
        let here = Home::Memory(self.service.advertised.http_url.clone());
        for queue in topology.queues_where(|queue| queue.record.home == here) {
            while topology.current(&queue).is_some() {
                let Err(error) = records.delete_if_unchanged(&queue.key()).await else { continue };
                tracing::warn!(%error, "could not remove a transient AMQP queue of the broker's previous run; retrying");
                self.service.clock.sleep(RETRY_DELAY).await;
            }
        }
        topology.loaded.give();
    }

    /// Changes a record, and returns whether it differed. `change` gets the stored record, and may run several times.
    pub(super) async fn change_record<T: Record>(
        &self,
        namespace: &NamespaceName,
        key: &str,
        lease: Option<LeaseId>,
        change: impl FnMut(&mut Option<T>) -> Result<(), Exception>,
    ) -> Result<bool, Exception> {
        let is_changed = self.service.records.change(namespace, key, lease, change).await?;
        // A record that was already as wanted is refreshed too, because its writer may not have finished that.
        self.refresh_others(key).await?;
        Ok(is_changed)
    }

    /// Returns when no broker routes by an earlier form of the record any more.
    pub(super) async fn refresh_others(&self, key: &str) -> Result<(), Exception> {
        let refresh = |broker: Owner| async move {
            let request = Request::Refresh { key: key.to_owned() };
            let answer = self.tunnel_to(&broker).call(request).await;
            matches!(answer, Ok(Answer::Refreshed) | Err(Broken { is_refused: true, .. }))
        };
        Ok(Box::pin(self.service.confirm_with(Calls::ANNOUNCEMENT, refresh)).await?)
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
    pub(crate) fn bindings_to_queue(&self, queue: &Queue) -> Vec<Arc<BindingRecord>> {
        let current = self.state.topology.current(queue);
        self.bindings_to(queue.namespace(), &current.as_deref().unwrap_or(queue).record)
    }

    /// Deletes the record of a queue, and the auto-delete exchanges that only it was bound to.
    pub(crate) async fn delete_queue_record(&self, queue: &Queue) -> Result<(), Exception> {
        let bindings = self.delete_record::<QueueRecord>(queue.namespace(), &queue.record).await?;
        self.delete_unused_sources(queue.namespace(), bindings).await
    }

    /// Deletes each auto-delete exchange whose last binding was one of `removed`, and so on up the chain.
    pub(crate) async fn delete_unused_sources(
        &self,
        namespace: &NamespaceName,
        mut removed: Vec<Arc<BindingRecord>>,
    ) -> Result<(), Exception> {
        let topology = &self.state.topology;
        while !removed.is_empty() {
            let mut sources = BTreeSet::new();
            for record in std::mem::take(&mut removed) {
                sources.insert((record.binding.source.clone(), record.binding.source_id));
            }
            for (name, id) in sources {
                if let Some(source) = topology.exchange(namespace, &name)
                    && source.record.auto_delete
                    && source.record.id == id
                    && !topology.read(namespace, |host| host.is_used(&source))
                {
                    removed.extend(self.delete_record::<ExchangeRecord>(namespace, &source.record).await?);
                }
            }
        }
        Ok(())
    }

    /// Deletes the record of a queue or an exchange, and then the bindings that led to it, which it returns. The bindings
    /// end with the record, so a failure in between only leaves records for the next sweep.
    pub(super) async fn delete_record<T: Bindable>(
        &self,
        namespace: &NamespaceName,
        known: &T,
    ) -> Result<Vec<Arc<BindingRecord>>, Exception> {
        let key = known.destination().key(namespace);
        let mut deleted = None;
        let delete = |record: &mut Option<T>| {
            deleted = record.take_if(|record| record.id() == known.id());
            Ok(())
        };
        self.change_record(namespace, &key, None, delete).await?;
        let Some(deleted) = deleted else { return Ok(Vec::new()) };
        let bindings = self.bindings_to(namespace, &deleted);
        let mut parts = self.service.records.unreadable(namespace, &[BindingRecord::KIND]);
        parts.retain(|part| is_part_of(part, &key));
        for part in self.service.records.parts::<BindingRecord>(&key) {
            if part.destination_id == known.id() {
                parts.push(part.key(namespace));
            }
        }
        self.service.records.delete(&parts).await?;
        Ok(bindings)
    }
}
