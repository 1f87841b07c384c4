//! Adds and removes bindings.

use std::sync::Arc;

use magnetar_broker_core::access::{Permission, Scope};

use super::{Host, check_not_default, if_found};
use crate::exception::{Code, Exception};
use crate::names;
use crate::topology::{Arguments, Binding, BindingRecord, Destination, ExchangeKind};

const MATCH_MODES: [&str; 4] = ["all", "any", "all-with-x", "any-with-x"];

impl Host {
    /// Returns the id of a binding's destination, if the caller may use it.
    async fn destination_id(&self, destination: &Destination) -> Result<u64, Exception> {
        match destination {
            Destination::Queue(name) => {
                let queue = self.queue(name).await?;
                self.check(Permission::Lookup(Scope::Topic(queue.topic.clone()))).await?;
                Ok(queue.id())
            }
            Destination::Exchange(name) => {
                check_not_default(name)?;
                self.check_member().await?;
                Ok(self.exchange(name).await?.record.id)
            }
        }
    }

    /// Adds a binding unless it exists. A new binding shows the messages of its source to the destination's consumers,
    /// so the caller must be allowed to consume in the whole namespace.
    pub(crate) async fn bind(
        &self,
        source: &str,
        destination: &Destination,
        key: &str,
        arguments: Arguments,
    ) -> Result<(), Exception> {
        check_not_default(source)?;
        names::check_short("a binding key", key)?;
        let exchange = self.exchange(source).await?;
        let destination_id = self.destination_id(destination).await?;
        let is_valid_mode = |mode: &serde_json::Value| MATCH_MODES.iter().any(|known| mode == known);
        if exchange.kind == ExchangeKind::Headers && !arguments.get("x-match").is_none_or(is_valid_mode) {
            return Err(
                Code::PreconditionFailed.because("x-match must be all, any, all-with-x or any-with-x")
            );
        }
        let binding =
            Binding { source: source.into(), source_id: exchange.record.id, key: key.into(), arguments };
        let record = BindingRecord::new(destination.clone(), destination_id, binding);
        if self.amqp.state.topology.read(&self.namespace, |host| host.has_binding(&record)) {
            return Ok(());
        }
        self.check_reader().await?;
        self.amqp.add_binding(&self.namespace, &record).await
    }

    /// Removes a binding. Returns whether it existed.
    pub(crate) async fn unbind(
        &self,
        source: &str,
        destination: &Destination,
        key: &str,
        arguments: &Arguments,
    ) -> Result<bool, Exception> {
        check_not_default(source)?;
        self.check_reader().await?;
        let Some(destination_id) = if_found(self.destination_id(destination).await)? else {
            return Ok(false);
        };
        let Some(exchange) = if_found(self.exchange(source).await)? else { return Ok(false) };
        let source_id = exchange.record.id;
        let binding =
            Binding { source: source.into(), source_id, key: key.into(), arguments: arguments.clone() };
        let record = Arc::new(BindingRecord::new(destination.clone(), destination_id, binding));
        let existed = self.amqp.remove_binding(&self.namespace, &record).await?;
        if existed {
            self.amqp.delete_unused_sources(&self.namespace, vec![record]).await?;
        }
        Ok(existed)
    }
}
