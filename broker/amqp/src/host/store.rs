//! Writes the records of exchanges and queues, and has all brokers read them again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use magnetar_common::metadata::{Expect, Lease, LeaseId, Op};
use magnetar_common::topic_name::NamespaceName;
use parking_lot::Mutex;

use crate::Amqp;
use crate::exception::{Code, Exception};
use crate::topology::{Binding, Home, Queue, Record, exchange_key};

/// Maximum size of a record. It holds about 2,000 bindings.
const RECORD_BYTES_MAX: usize = 192 << 10;
/// Maximum size of all records of a virtual host, which every broker keeps in memory.
const HOST_BYTES_MAX: usize = 32 << 20;
/// Maximum number of attempts to change a record that other clients change too.
const ATTEMPTS_MAX: usize = 100;
/// Time for which a change waits for another broker. That broker's watch brings it up to date later.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which the queues in a broker's memory are deleted if the broker has not reached the metadata store.
const LEASE_TTL: Duration = Duration::from_secs(10);

/// The lease of the records of the queues in this broker's memory. It is granted for the first such queue.
#[derive(Default)]
pub(crate) struct MemoryLease(Mutex<Option<Arc<Lease>>>);

impl MemoryLease {
    async fn id(&self, amqp: &Amqp) -> Result<LeaseId, Exception> {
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
    /// Changes a record, and returns whether it differed. `change` gets the stored record, and may run several times.
    pub(super) async fn change_record(
        &self,
        namespace: &NamespaceName,
        key: &str,
        mut change: impl FnMut(&mut Option<Record>) -> Result<(), Exception>,
    ) -> Result<bool, Exception> {
        for _ in 0..ATTEMPTS_MAX {
            let found = self.service.metadata.get(key).await?;
            let stored =
                found.as_ref().map(|value| serde_json::from_slice::<Record>(&value.bytes)).transpose();
            let stored = stored.map_err(|error| {
                Code::InternalError.because(format_args!("record {key} is unreadable: {error}"))
            })?;
            let mut record = stored.clone();
            change(&mut record)?;
            let is_changed = record != stored;
            let expect = found.as_ref().map_or(Expect::Missing, |value| Expect::Version(value.version));
            let op = match record {
                _ if !is_changed => None,
                None => Some(Op::Delete { key: key.to_owned(), expect }),
                Some(record) => {
                    let value = serde_json::to_vec(&record).expect("a record has only string keys");
                    if found.as_ref().is_none_or(|found| found.bytes.len() < value.len()) {
                        self.check_size(namespace, value.len())?;
                    }
                    let lease = match (&found, &record) {
                        (Some(found), _) => found.lease,
                        (None, Record::Queue(queue)) if matches!(queue.home, Home::Memory(_)) => {
                            Some(self.state.lease.id(self).await?)
                        }
                        (None, _) => None,
                    };
                    Some(Op::Put { key: key.to_owned(), value: value.into(), expect, lease })
                }
            };
            let is_done = match op {
                Some(op) => self.service.store.write_routing(namespace, op).await?,
                None => true,
            };
            if is_done {
                // A record that was already as wanted is refreshed too, because its writer may not have finished that.
                self.refresh_everywhere(key).await?;
                return Ok(is_changed);
            }
        }
        Err(Code::InternalError.because("too many clients are changing the same exchange or queue; retry"))
    }

    fn check_size(&self, namespace: &NamespaceName, record_bytes: usize) -> Result<(), Exception> {
        let reason = if record_bytes > RECORD_BYTES_MAX {
            format!(
                "the bindings and arguments of one queue or exchange may take at most {RECORD_BYTES_MAX} bytes"
            )
        } else if self.state.topology.read(namespace, |host| host.bytes) > HOST_BYTES_MAX {
            format!(
                "the exchanges, queues and bindings of a virtual host may take at most {HOST_BYTES_MAX} bytes"
            )
        } else {
            return Ok(());
        };
        Err(Code::PreconditionFailed.because(reason))
    }

    async fn refresh_everywhere(&self, key: &str) -> Result<(), Exception> {
        let peers = join_all(
            self.other_brokers().iter().map(|broker| self.tunnel_to(broker).refresh(key.to_owned())),
        );
        tokio::join!(self.state.topology.refresh(key.to_owned()), self.within(PEER_TIMEOUT, peers)).0
    }

    /// Deletes the record of a queue, and the auto-delete exchanges that only it was bound to.
    pub(crate) async fn delete_queue_record(&self, queue: &Queue) -> Result<(), Exception> {
        let mut bindings = queue.record.bindings.clone();
        let delete = |record: &mut Option<Record>| {
            if let Some(mut deleted) = record.take_if(|record| record.id() == queue.id()) {
                bindings = std::mem::take(deleted.bindings_mut());
            }
            Ok(())
        };
        self.change_record(queue.namespace(), &queue.key(), delete).await?;
        self.delete_unused_sources(queue.namespace(), bindings).await
    }

    /// Deletes each auto-delete exchange whose last binding was one of `removed`, and so on up the chain.
    pub(super) async fn delete_unused_sources(
        &self,
        namespace: &NamespaceName,
        mut removed: Vec<Binding>,
    ) -> Result<(), Exception> {
        let mut deleted = BTreeSet::new();
        while let Some(Binding { source, source_id, .. }) = removed.pop() {
            let is_unused = self.state.topology.read(namespace, |host| {
                host.exchanges.get(&source).map(|exchange| &exchange.record).is_some_and(|record| {
                    record.auto_delete
                        && record.id == source_id
                        && host.bindings_from(record).next().is_none()
                })
            });
            if is_unused && deleted.insert(source_id) {
                removed.extend(self.delete_exchange_record(namespace, &source, source_id).await?);
            }
        }
        Ok(())
    }

    /// Deletes the record of an exchange, and returns the bindings that led to it.
    pub(super) async fn delete_exchange_record(
        &self,
        namespace: &NamespaceName,
        name: &str,
        id: u64,
    ) -> Result<Vec<Binding>, Exception> {
        let mut bindings = Vec::new();
        let delete = |record: &mut Option<Record>| {
            let deleted = record.take_if(|record| record.id() == id);
            bindings = deleted.map(|mut deleted| std::mem::take(deleted.bindings_mut())).unwrap_or_default();
            Ok(())
        };
        self.change_record(namespace, &exchange_key(namespace, name), delete).await?;
        Ok(bindings)
    }
}
