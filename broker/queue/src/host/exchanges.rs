//! Declares and deletes exchanges.

use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Otherwise, Permission, Subscriptions};

use super::{HostAccess, check_equivalent, check_not_default, check_not_reserved, if_found};
use crate::error::{ErrorCode, QueueError};
use crate::names;
use crate::topology::{Exchange, ExchangeRecord, exchange_key};

/// The arguments that change how an exchange behaves.
const EFFECTIVE_ARGUMENTS: [&str; 2] = ["alternate-exchange", "x-delayed-type"];

impl HostAccess {
    /// Checks a declaration without changing anything. Returns whether the exchange would be created.
    pub async fn check_exchange_declaration(&self, wanted: &Exchange) -> Result<bool, QueueError> {
        let received = &wanted.record;
        check_not_default(&received.name)?;
        self.check(self.exchange_object(&received.name).permission(Operation::Create)).await?;
        if let Some(current) = self.layer.state.topology.exchange(&self.namespace, &received.name) {
            return self.check_same_exchange(received, &current.record).map(|()| false);
        }
        check_not_reserved("exchange", &received.name)?;
        if let Some(alternate) = &wanted.alternate {
            self.check_exchange(&received.name, Operation::Read, Permission::Produce(self.whole_namespace()))
                .await?;
            self.check_target(alternate).await?;
        }
        Ok(true)
    }

    /// Creates the exchange, or checks that the existing one is equivalent. Returns whether it was created.
    pub async fn declare_exchange(&self, wanted: ExchangeRecord) -> Result<bool, QueueError> {
        let wanted =
            Exchange::new(ExchangeRecord { id: self.layer.new_id(), creator: self.creator(), ..wanted })?;
        if !self.check_exchange_declaration(&wanted).await? {
            return Ok(false);
        }
        let received = &wanted.record;
        let create = |record: &mut Option<ExchangeRecord>| {
            self.check_same_exchange(received, record.get_or_insert_with(|| received.clone()))
        };
        let key = exchange_key(&self.namespace, &received.name);
        let is_created = self.layer.change_record(&self.namespace, &key, None, create).await?;
        if is_created {
            self.audit("declare", "exchange", &received.name);
        }
        Ok(is_created)
    }

    pub fn check_same_exchange(
        &self,
        received: &ExchangeRecord,
        current: &ExchangeRecord,
    ) -> Result<(), QueueError> {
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
    pub async fn delete_exchange(&self, name: &str, only_if_unused: bool) -> Result<bool, QueueError> {
        check_not_default(name)?;
        let described = names::describe("exchange", name, &self.namespace);
        if name.starts_with(names::RESERVED_PREFIX) {
            return Err(
                ErrorCode::Forbidden.because(format_args!("deletion of system {described} not allowed"))
            );
        }
        for grant in [
            Permission::Produce(self.whole_namespace()),
            Permission::Consume(self.whole_namespace(), Subscriptions::None),
        ] {
            self.check_exchange(name, Operation::Delete, grant).await?;
        }
        let Some(exchange) = if_found(self.exchange(name).await)? else { return Ok(false) };
        // The queues behind the exchange would miss their messages, so grants delete only the role's own exchanges.
        if !self.caller.is_role(exchange.record.creator.as_deref()) {
            self.check(self.exchange_object(name).needs(Operation::Delete, Otherwise::Refuse)).await?;
        }
        let topology = &self.layer.state.topology;
        let incoming = if only_if_unused {
            let deleted = Box::pin(self.layer.delete_if_unused(&self.namespace, &exchange)).await?;
            deleted.ok_or_else(|| ErrorCode::Refused.because(format_args!("{described} in use")))?
        } else {
            self.layer.delete_record(&self.namespace, &exchange.record).await?
        };
        self.audit("delete", "exchange", name);
        // The bindings have ended with the exchange. Removing them only frees their space.
        let outgoing = topology.read(&self.namespace, |host| host.bindings_from(&exchange));
        self.layer.remove_bindings(&self.namespace, outgoing).await?;
        self.layer.delete_unused_sources(&self.namespace, incoming).await?;
        Ok(true)
    }
}
