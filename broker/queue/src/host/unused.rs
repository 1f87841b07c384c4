//! Deletes an exchange only if no binding starts at it, although other brokers add bindings at the same time.
//!
//! A binding is stored below its destination, so no transaction can check for the absence of all bindings of a source. The
//! version of the exchange's record stands for them instead:
//!
//! - A binder stores its binding, and then rewrites the exchange's record as it is. Only then is the binding accepted.
//! - A deleter reads the record, waits for its copies of all earlier bindings, and deletes that version if none is in force.
//!
//! A deleter that has missed a binding has read the record before that was stored. Either its deletion then fails, or the
//! binder finds the exchange gone. The record's content stays the same, so brokers of any release can read it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::records::RecordStore;
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::topic_name::NamespaceName;

use super::binding_store::{ATTEMPTS_MAX, contended};
use crate::error::{ErrorCode, QueueError};
use crate::topology::{Binding, BindingRecord, Exchange, ExchangeRecord, exchange_key};
use crate::{QueueLayer, names};

/// Maximum time that a deletion waits for this broker's copies of the bindings.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

impl QueueLayer {
    /// Makes every deletion of a stored binding's source fail that has not seen the binding. Fails if the source is gone.
    pub(super) async fn keep_source(
        &self,
        namespace: &NamespaceName,
        binding: &Binding,
    ) -> Result<(), QueueError> {
        // A predeclared exchange is never deleted.
        if binding.source_id == 0 {
            return Ok(());
        }
        let key = exchange_key(namespace, &binding.source);
        let mut first_version = None;
        for _ in 0..ATTEMPTS_MAX {
            let found = self.service.metadata.get(&key).await?;
            let Some(value) = found.filter(|value| !is_other_exchange(&value.bytes, binding.source_id))
            else {
                // The client may declare the exchange again at once, which an outdated copy would turn into nothing.
                self.service.records.refresh(&key).await?;
                return Err(names::not_found("exchange", &binding.source, namespace));
            };
            // Another binder's write is as good as this one's, so binders never have to take turns.
            if *first_version.get_or_insert(value.version) != value.version {
                return Ok(());
            }
            let expect = Expect::Version(value.version);
            let rewrite = Op::Put { key: key.clone(), value: value.bytes, expect, lease: value.lease };
            if self.service.store.write_routing(namespace, rewrite).await? {
                return Ok(());
            }
        }
        Err(contended())
    }

    /// Deletes an exchange unless it is used. Returns the bindings that led to it, or `None` if it is used.
    pub(super) async fn delete_if_unused(
        &self,
        namespace: &NamespaceName,
        exchange: &Exchange,
    ) -> Result<Option<Vec<Arc<BindingRecord>>>, QueueError> {
        let is_used = || self.state.topology.read(namespace, |host| host.is_used(exchange));
        if is_used() {
            return Ok(None);
        }
        let records = &self.service.records;
        let key = exchange_key(namespace, &exchange.record.name);
        for _ in 0..ATTEMPTS_MAX {
            let found = records.read::<ExchangeRecord>(&key).await?;
            let found = found.filter(|stored| stored.record.id == exchange.record.id);
            if let Some(stored) = &found {
                self.catch_up_on_records().await?;
                if is_used() {
                    return Ok(None);
                }
                let deletion = Op::Delete { key: key.clone(), expect: stored.fence().expect() };
                if !self.service.store.write_routing(namespace, deletion).await? {
                    continue;
                }
            }
            records.refresh(&key).await?;
            self.refresh_others(&key).await?;
            let Some(deleted) = found else { return Ok(Some(Vec::new())) };
            return self.delete_bindings_to(namespace, &deleted.record).await.map(Some);
        }
        Err(contended())
    }

    /// Deletes each auto-delete exchange whose last binding was one of `removed`, and so on up the chain.
    pub(super) async fn delete_unused_sources(
        &self,
        namespace: &NamespaceName,
        mut removed: Vec<Arc<BindingRecord>>,
    ) -> Result<(), QueueError> {
        while !removed.is_empty() {
            let mut sources = BTreeSet::new();
            for record in std::mem::take(&mut removed) {
                sources.insert((record.binding.source.clone(), record.binding.source_id));
            }
            for (name, id) in sources {
                if let Some(source) = self.state.topology.exchange(namespace, &name)
                    && source.record.auto_delete
                    && source.record.id == id
                {
                    removed.extend(
                        Box::pin(self.delete_if_unused(namespace, &source)).await?.unwrap_or_default(),
                    );
                }
            }
        }
        Ok(())
    }

    /// Waits until this broker's copies have every change that was complete before the call.
    async fn catch_up_on_records(&self) -> Result<(), QueueError> {
        let prefix = RecordStore::prefix();
        let prefixes = [prefix.as_str()];
        self.service.metadata.sync_watches(&prefixes).await?;
        let caught_up = self.within(CATCH_UP_TIMEOUT, self.service.records.catch_up()).await;
        caught_up.ok_or_else(|| ErrorCode::Unavailable.because("could not read the bindings in time; retry"))
    }
}

/// Returns whether a record is that of another exchange of the same name. One that cannot be read has not been replaced.
fn is_other_exchange(record: &[u8], id: u64) -> bool {
    serde_json::from_slice::<ExchangeRecord>(record).is_ok_and(|record| record.id != id)
}
