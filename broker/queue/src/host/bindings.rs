//! Adds and removes bindings.

use std::sync::Arc;

use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Object, Otherwise, Permission};

use super::{HostAccess, check_not_default, if_found};
use crate::error::{ErrorCode, QueueError};
use crate::names;
use crate::routing::weight_of;
use crate::topology::{Arguments, Binding, BindingRecord, Destination, ExchangeKind, Tool};

const MATCH_MODES: [&str; 4] = ["all", "any", "all-with-x", "any-with-x"];

/// Checks that a binding's key and arguments suit the kind of its source.
pub fn check_binding(kind: ExchangeKind, key: &str, arguments: &Arguments) -> Result<(), QueueError> {
    names::check_short("a binding key", key)?;
    let is_valid_mode = |mode: &serde_json::Value| MATCH_MODES.iter().any(|known| mode == known);
    if kind == ExchangeKind::Headers && !arguments.get("x-match").is_none_or(is_valid_mode) {
        return Err(ErrorCode::Refused.because("x-match must be all, any, all-with-x or any-with-x"));
    }
    if kind == ExchangeKind::ConsistentHash && weight_of(key).is_none() {
        return Err(ErrorCode::Refused.because("the binding key must be a weight: a whole number from 1"));
    }
    Ok(())
}

impl HostAccess {
    /// Checks that the caller may add a binding, whether or not its ends exist.
    pub async fn check_binder(&self, source: &str, destination: &Destination) -> Result<(), QueueError> {
        self.check_destination(destination).await?;
        self.check(self.exchange_object(source).permission(Operation::Read)).await
    }

    /// Checks that the caller may bind to a destination, whether or not it exists.
    async fn check_destination(&self, destination: &Destination) -> Result<(), QueueError> {
        match destination {
            Destination::Queue(name) => {
                let Some(topic) = names::topic_of(&self.namespace, name) else { return Ok(()) };
                let otherwise = Otherwise::like(Permission::Use(topic.clone()));
                self.check(Object::Topic(topic).needs(Operation::Write, otherwise)).await
            }
            Destination::Exchange(name) => {
                check_not_default(name)?;
                self.check_exchange(name, Operation::Write, Permission::Lookup(self.whole_namespace())).await
            }
        }
    }

    async fn destination_id(&self, destination: &Destination) -> Result<u64, QueueError> {
        match destination {
            Destination::Queue(name) => Ok(self.queue(name).await?.id()),
            Destination::Exchange(name) => Ok(self.exchange(name).await?.record.id),
        }
    }

    fn audit_binding(&self, action: &str, record: &BindingRecord) {
        let Binding { source, key, .. } = &record.binding;
        let (kind, name) = record.destination.kind_and_name();
        self.audit(&format!("{action} exchange '{source}' with key '{key}' and"), kind, name);
    }

    /// Adds a binding unless it exists. A new binding shows the messages of its source to the destination's consumers,
    /// so the caller must be allowed to read the source, or to consume in the whole namespace.
    pub async fn bind(
        &self,
        source: &str,
        destination: &Destination,
        key: &str,
        arguments: Arguments,
    ) -> Result<(), QueueError> {
        self.bind_for(None, source, destination, key, arguments).await
    }

    /// Works like [`Self::bind`], and records the tool that creates the binding.
    pub async fn bind_for(
        &self,
        created_by: Option<Tool>,
        source: &str,
        destination: &Destination,
        key: &str,
        arguments: Arguments,
    ) -> Result<(), QueueError> {
        check_not_default(source)?;
        self.check_destination(destination).await?;
        self.check_name(self.exchange_object(source), Operation::Read).await?;
        let exchange = self.exchange(source).await?;
        let destination_id = self.destination_id(destination).await?;
        check_binding(exchange.kind, key, &arguments)?;
        let binding =
            Binding { source: source.into(), source_id: exchange.record.id, key: key.into(), arguments };
        let record = BindingRecord {
            creator: self.creator(),
            created_by,
            ..BindingRecord::new(destination.clone(), destination_id, binding)
        };
        if self.layer.state.topology.read(&self.namespace, |host| host.has_binding(&record)) {
            // The client that has stored the binding may not have kept its source yet. A repeated binding also succeeds
            // while the metadata store is unavailable, and then nobody can delete the source.
            if exchange.record.auto_delete {
                let kept = Box::pin(self.layer.keep_source(&self.namespace, &record.binding));
                if let Ok(Err(error)) = self.layer.service.reads.unless_silent(kept).await
                    && error.code == ErrorCode::NotFound
                {
                    return Err(error);
                }
            }
            return Ok(());
        }
        self.check(self.exchange_object(source).permission(Operation::Read)).await?;
        self.layer.add_binding(&self.namespace, &record).await?;
        self.audit_binding("bind", &record);
        Ok(())
    }

    /// Removes a binding. Returns whether it existed.
    pub async fn unbind(
        &self,
        source: &str,
        destination: &Destination,
        key: &str,
        arguments: &Arguments,
    ) -> Result<bool, QueueError> {
        check_not_default(source)?;
        self.check_destination(destination).await?;
        self.check(self.exchange_object(source).permission(Operation::Read)).await?;
        let found = match destination {
            Destination::Queue(name) => self.queue_of_any_connection(name).await.map(|queue| queue.id()),
            Destination::Exchange(_) => self.destination_id(destination).await,
        };
        let Some(destination_id) = if_found(found)? else { return Ok(false) };
        let Some(exchange) = if_found(self.exchange(source).await)? else { return Ok(false) };
        let source_id = exchange.record.id;
        let binding =
            Binding { source: source.into(), source_id, key: key.into(), arguments: arguments.clone() };
        let record = Arc::new(BindingRecord::new(destination.clone(), destination_id, binding));
        // Another connection's exclusive queue refuses the request only if it has the binding.
        if let Err(error) = if_found(self.destination_id(destination).await) {
            let is_bound = self.layer.state.topology.read(&self.namespace, |host| host.has_binding(&record));
            return if is_bound || error.code != ErrorCode::Locked { Err(error) } else { Ok(false) };
        }
        self.check_unbinder(&record).await?;
        let existed = self.layer.remove_binding(&self.namespace, &record).await?;
        if existed {
            self.audit_binding("unbind", &record);
            self.layer.delete_unused_sources(&self.namespace, vec![record]).await?;
        }
        Ok(existed)
    }
}
