//! Declares and deletes exchanges.

use std::collections::BTreeSet;

use super::{Host, check_equivalent, check_not_default, check_not_reserved, if_found};
use crate::exception::{Code, Exception};
use crate::names;
use crate::topology::{Exchange, ExchangeRecord, Record, exchange_key};

/// The arguments that change how an exchange behaves.
const EFFECTIVE_ARGUMENTS: [&str; 2] = ["alternate-exchange", "x-delayed-type"];

impl Host {
    /// Creates the exchange, or checks that the existing one is equivalent. Returns whether it was created.
    pub(crate) async fn declare_exchange(&self, wanted: ExchangeRecord) -> Result<bool, Exception> {
        let wanted = Exchange::new(ExchangeRecord { id: self.amqp.new_id(), ..wanted })?;
        let received = &wanted.record;
        check_not_default(&received.name)?;
        self.check_member().await?;
        if let Some(current) = self.amqp.state.topology.exchange(&self.namespace, &received.name) {
            return self.check_same_exchange(received, &current.record).map(|()| false);
        }
        check_not_reserved("exchange", &received.name)?;
        if wanted.alternate.is_some() {
            self.check_writer().await?;
        }
        let create = |record: &mut Option<Record>| match record
            .get_or_insert_with(|| Record::Exchange(received.clone()))
        {
            Record::Exchange(current) => self.check_same_exchange(received, current),
            Record::Queue(_) => {
                Err(Code::InternalError.because("the record of the exchange describes a queue"))
            }
        };
        let is_created = self
            .amqp
            .change_record(&self.namespace, &exchange_key(&self.namespace, &received.name), create)
            .await?;
        if is_created {
            self.audit("declare", "exchange", &received.name);
        }
        Ok(is_created)
    }

    fn check_same_exchange(
        &self,
        received: &ExchangeRecord,
        current: &ExchangeRecord,
    ) -> Result<(), Exception> {
        let properties = [
            ("type", received.kind.as_str().into(), current.kind.as_str().into()),
            ("durable", received.durable.into(), current.durable.into()),
            ("auto_delete", received.auto_delete.into(), current.auto_delete.into()),
            ("internal", received.internal.into(), current.internal.into()),
        ];
        let value =
            |record: &ExchangeRecord, name: &str| record.arguments.get(name).cloned().unwrap_or_default();
        let arguments = EFFECTIVE_ARGUMENTS.map(|name| (name, value(received, name), value(current, name)));
        let described = names::describe("exchange", &current.name, &self.namespace);
        check_equivalent(&described, properties.into_iter().chain(arguments))
    }

    /// Deletes an exchange with its bindings. Returns whether it existed.
    pub(crate) async fn delete_exchange(&self, name: &str, only_if_unused: bool) -> Result<bool, Exception> {
        check_not_default(name)?;
        let described = names::describe("exchange", name, &self.namespace);
        if name.starts_with(names::RESERVED_PREFIX) {
            return Err(
                Code::AccessRefused.because(format_args!("deletion of system {described} not allowed"))
            );
        }
        self.check_writer().await?;
        self.check_reader().await?;
        let Some(exchange) = if_found(self.exchange(name).await)? else { return Ok(false) };
        let id = exchange.record.id;
        let destinations = self.amqp.state.topology.read(&self.namespace, |host| {
            BTreeSet::from_iter(
                host.bindings_from(&exchange.record).map(|(_, destination, _)| destination.clone()),
            )
        });
        if only_if_unused && !destinations.is_empty() {
            return Err(Code::PreconditionFailed.because(format_args!("{described} in use")));
        }
        let incoming = self.amqp.delete_exchange_record(&self.namespace, name, id).await?;
        self.audit("delete", "exchange", name);
        // The bindings have ended with the exchange. Removing them only frees their space.
        for destination in destinations {
            self.remove_bindings(&destination, |binding| binding.source_id == id).await?;
        }
        self.amqp.delete_unused_sources(&self.namespace, incoming).await?;
        Ok(true)
    }
}
