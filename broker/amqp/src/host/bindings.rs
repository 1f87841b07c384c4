//! Adds and removes bindings, which are stored in the record of their destination.

use magnetar_broker_core::access::{Permission, Scope};

use super::{Host, check_not_default, if_found};
use crate::exception::{Code, Exception};
use crate::names;
use crate::topology::{Arguments, Binding, Destination, ExchangeKind, Record, exchange_key, queue_key};

const MATCH_MODES: [&str; 4] = ["all", "any", "all-with-x", "any-with-x"];

impl Host {
    /// Returns the current record of a binding's destination, if the caller may use it.
    async fn destination(&self, destination: &Destination) -> Result<Record, Exception> {
        match destination {
            Destination::Queue(name) => {
                let queue = self.queue(name).await?;
                self.check(Permission::Lookup(Scope::Topic(queue.topic.clone()))).await?;
                Ok(Record::Queue(queue.record.clone()))
            }
            Destination::Exchange(name) => {
                check_not_default(name)?;
                self.check_member().await?;
                Ok(Record::Exchange(self.exchange(name).await?.record.clone()))
            }
        }
    }

    fn key_of(&self, destination: &Destination) -> String {
        match destination {
            Destination::Queue(name) => {
                queue_key(&self.namespace, name).expect("an existing queue has a valid name")
            }
            Destination::Exchange(name) => exchange_key(&self.namespace, name),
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
        let mut current = self.destination(destination).await?;
        let is_valid_mode = |mode: &serde_json::Value| MATCH_MODES.iter().any(|known| mode == known);
        if exchange.kind == ExchangeKind::Headers && !arguments.get("x-match").is_none_or(is_valid_mode) {
            return Err(
                Code::PreconditionFailed.because("x-match must be all, any, all-with-x or any-with-x")
            );
        }
        let binding =
            Binding { source: source.into(), source_id: exchange.record.id, key: key.into(), arguments };
        if current.bindings_mut().contains(&binding) {
            return Ok(());
        }
        self.check_reader().await?;
        let (kind, name) = destination.kind_and_name();
        let add = |record: &mut Option<Record>| {
            // A predeclared exchange has no record before its first binding.
            if record.is_none() && current.id() == 0 {
                *record = Some(current.clone());
            }
            let record = record.as_mut().filter(|record| record.id() == current.id());
            let bindings =
                record.ok_or_else(|| names::not_found(kind, name, &self.namespace))?.bindings_mut();
            if !bindings.contains(&binding) {
                bindings.push(binding.clone());
            }
            Ok(())
        };
        self.amqp.change_record(&self.namespace, &self.key_of(destination), add).await.map(drop)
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
        if if_found(self.destination(destination).await)?.is_none() {
            return Ok(false);
        }
        let is_named = |binding: &Binding| {
            (&*binding.source, &*binding.key, &binding.arguments) == (source, key, arguments)
        };
        let removed = self.remove_bindings(destination, is_named).await?;
        let existed = !removed.is_empty();
        self.amqp.delete_unused_sources(&self.namespace, removed).await?;
        Ok(existed)
    }

    pub(super) async fn remove_bindings(
        &self,
        destination: &Destination,
        is_removed: impl Fn(&Binding) -> bool,
    ) -> Result<Vec<Binding>, Exception> {
        let mut removed = Vec::new();
        let remove = |record: &mut Option<Record>| {
            let bindings = record.as_mut().map(Record::bindings_mut);
            removed = bindings
                .into_iter()
                .flat_map(|all| all.extract_if(.., |binding| is_removed(binding)))
                .collect();
            Ok(())
        };
        self.amqp.change_record(&self.namespace, &self.key_of(destination), remove).await?;
        Ok(removed)
    }
}
