//! Declares, binds and deletes the exchanges and queues of one virtual host, with a caller's permissions.
//!
//! Connections and the management API both call [`Host`]. Every change is in force on all reachable brokers when the
//! call returns. This module must never depend on frames or HTTP.

mod binding_store;
pub(crate) mod bindings;

mod exchanges;
mod permissions;
pub(crate) mod queues;
mod settings;
mod store;

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::access::{Caller, Permission, Scope, audit};
use magnetar_broker_metadata::namespace::{SYSTEM_TENANT, StoreError};
use magnetar_common::topic_name::NamespaceName;
use serde_json::Value;

pub(crate) use self::binding_store::SweepBindings;
pub(crate) use self::permissions::{Publisher, may_consume, may_produce};
use crate::Amqp;
use crate::exception::{Code, Exception};
use crate::names;
use crate::topology::{Exchange, Queue, exchange_key, queue_key};

/// A caller's access to one virtual host.
#[derive(Clone)]
pub(crate) struct Host {
    pub(crate) amqp: Amqp,
    pub(crate) namespace: NamespaceName,
    pub(crate) caller: Caller,
    /// The caller's address, for the audit log.
    pub(crate) peer: String,
    /// The id by which exclusive queues know their connection. The management API has none.
    pub(crate) connection: Option<u64>,
    /// The name in the caller's request. A namespace has several, and tools compare the one that they read back.
    pub(crate) named_as: Option<String>,
}

impl Host {
    /// Resolves once the virtual host's namespace no longer exists.
    pub(crate) async fn deleted(&self) {
        let service = &self.amqp.service;
        let changes = service.policies.changes();
        let mut count = changes.count();
        loop {
            changes.since(count).await;
            // A burst of changes causes one check.
            service.clock.sleep(Duration::from_secs(1)).await;
            count = changes.count();
            let read = async { Ok(service.store.namespace(&self.namespace).await?.map(drop)) };
            let live_hosts = self.amqp.state.live_hosts.lock().await;
            let found = service.reads.read_through(&live_hosts, &self.namespace, Duration::MAX, read);
            if matches!(Box::pin(found).await, Ok(None)) {
                return;
            }
        }
    }

    pub(crate) async fn check(&self, permission: Permission) -> Result<(), Exception> {
        Ok(self.amqp.service.access.check(&self.caller, &permission).await?)
    }

    /// Checks that the caller may produce or consume in the whole namespace.
    pub(crate) async fn check_member(&self) -> Result<(), Exception> {
        self.check(Permission::Lookup(Scope::Namespace(self.namespace.clone()))).await
    }

    /// Returns the name under which the caller knows the virtual host.
    pub(crate) fn name(&self) -> &str {
        let shortest = || names::virtual_host_from(&self.namespace, &names::home_namespace(&self.caller));
        self.named_as.as_deref().unwrap_or_else(shortest)
    }

    /// Returns an exchange. The metadata store has the last word on one that this broker does not know.
    pub(crate) async fn exchange(&self, name: &str) -> Result<Arc<Exchange>, Exception> {
        let topology = &self.amqp.state.topology;
        if topology.exchange(&self.namespace, name).is_none() {
            self.amqp.service.records.refresh(&exchange_key(&self.namespace, name)).await?;
        }
        topology
            .exchange(&self.namespace, name)
            .ok_or_else(|| names::not_found("exchange", name, &self.namespace))
    }

    /// Returns a queue like [`Self::exchange`], unless it is exclusive to another connection.
    pub(crate) async fn queue(&self, name: &str) -> Result<Arc<Queue>, Exception> {
        let queue = self.queue_of_any_connection(name).await?;
        if queue.record.exclusive_to.is_some_and(|owner| Some(owner) != self.connection) {
            return Err(locked(&queue));
        }
        Ok(queue)
    }

    async fn queue_of_any_connection(&self, name: &str) -> Result<Arc<Queue>, Exception> {
        let topology = &self.amqp.state.topology;
        if topology.queue(&self.namespace, name).is_none()
            && let Some(key) = queue_key(&self.namespace, name)
        {
            self.amqp.service.records.refresh(&key).await?;
        }
        topology.queue(&self.namespace, name).ok_or_else(|| names::not_found("queue", name, &self.namespace))
    }

    /// Logs a change that outlives the brokers.
    pub(crate) fn audit(&self, action: &str, kind: &str, name: &str) {
        let call = format!("AMQP {action} {}", names::describe(kind, name, &self.namespace));
        audit::log(&self.caller, &self.peer, &call, "done", &[]);
    }
}

impl Amqp {
    /// Returns whether a namespace exists. While the metadata store is unavailable, its queues show that it does.
    async fn namespace_exists(&self, namespace: &NamespaceName) -> Result<bool, StoreError> {
        let read = Box::pin(self.service.store.namespace(namespace));
        if self.state.topology.read(namespace, |host| host.queues.is_empty()) {
            return Ok(read.await?.is_some());
        }
        match self.service.reads.unless_silent(read).await {
            Err(_) | Ok(Err(StoreError::Metadata(_))) => Ok(true),
            Ok(found) => Ok(found?.is_some()),
        }
    }

    /// Checks that a namespace exists and is not the brokers' own, and waits until this broker knows its exchanges.
    pub(crate) async fn check_virtual_host(&self, namespace: &NamespaceName) -> Result<(), Exception> {
        if namespace.tenant() == SYSTEM_TENANT || !self.namespace_exists(namespace).await? {
            return Err(
                Code::NotFound.because(format_args!("no vhost '{}'", names::virtual_host_of(namespace)))
            );
        }
        self.state.layer.started.triggered().await;
        Ok(())
    }
}

/// Turns the error for something that does not exist into `None`.
pub(crate) fn if_found<T>(result: Result<T, Exception>) -> Result<Option<T>, Exception> {
    match result {
        Err(Exception { code: Code::NotFound, .. }) => Ok(None),
        other => other.map(Some),
    }
}

fn locked(queue: &Queue) -> Exception {
    Code::ResourceLocked.because(format_args!(
        "cannot obtain exclusive access to locked {}. It could be originally declared on another connection or the \
         exclusive property value does not match that of the original declaration.",
        queue.describe()
    ))
}

/// Fails for the first property whose received value differs from its current one.
fn check_equivalent(
    described: &str,
    properties: impl IntoIterator<Item = (&'static str, Value, Value)>,
) -> Result<(), Exception> {
    let Some((name, received, current)) =
        properties.into_iter().find(|(_, received, current)| received != current)
    else {
        return Ok(());
    };
    let has_same_type = std::mem::discriminant(&received) == std::mem::discriminant(&current);
    let [received, current] = [received, current].map(|value| {
        let (text, kind) = match value {
            Value::Null => return "none".to_owned(),
            Value::String(text) => (text, "longstr"),
            Value::Bool(flag) => (flag.to_string(), "bool"),
            Value::Number(number) => (number.to_string(), "long"),
            other => return format!("'{other}'"),
        };
        if has_same_type { format!("'{text}'") } else { format!("the value '{text}' of type '{kind}'") }
    });
    let reason =
        format!("inequivalent arg '{name}' for {described}: received {received} but current is {current}");
    Err(Code::PreconditionFailed.because(reason))
}

fn check_not_reserved(kind: &str, name: &str) -> Result<(), Exception> {
    if name.starts_with(names::RESERVED_PREFIX) {
        return Err(Code::AccessRefused
            .because(format_args!("{kind} name '{name}' contains reserved prefix 'amq.*'")));
    }
    Ok(())
}

fn check_not_default(exchange: &str) -> Result<(), Exception> {
    if exchange.is_empty() {
        return Err(Code::AccessRefused.because("operation not permitted on the default exchange"));
    }
    Ok(())
}
