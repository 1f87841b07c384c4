//! Creates and deletes virtual hosts, exchanges, queues and bindings.

use magnetar_broker_core::access::Permission;
use magnetar_broker_core::namespace::{Policies, StoreError};
use magnetar_common::bundles::Bundles;
use serde::Deserialize;
use serde_json::Value;

use super::{Answer, Answered, Call, views};
use crate::exception::{Code, Exception};
use crate::host::{Host, may_consume};
use crate::queue::Request;
use crate::topology::{Arguments, Binding, Destination, ExchangeRecord, QueueRecord};
use crate::{links, names};

/// Number of bindings that are compared with a name before other tasks may run.
const BINDINGS_PER_TURN: usize = 1_024;

/// The description of an exchange, a queue or a binding, in a request or in a file of definitions.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Described {
    pub(super) name: String,
    pub(super) vhost: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    /// RabbitMQ's command-line tool sends the flags as strings.
    durable: Value,
    auto_delete: Value,
    internal: Value,
    /// An empty object may also be written as an empty list.
    arguments: Value,
    routing_key: String,
    pub(super) source: String,
    pub(super) destination: String,
    pub(super) destination_type: String,
}

fn flag(value: &Value, default: bool) -> bool {
    if value.is_null() { default } else { *value == true || *value == "true" }
}

impl Described {
    fn arguments(&self) -> Arguments {
        self.arguments.as_object().cloned().unwrap_or_default()
    }

    pub(super) fn exchange(&self, name: &str) -> ExchangeRecord {
        ExchangeRecord {
            name: name.into(),
            kind: self.kind.clone().unwrap_or_else(|| "direct".into()),
            durable: flag(&self.durable, true),
            auto_delete: flag(&self.auto_delete, false),
            internal: flag(&self.internal, false),
            arguments: self.arguments(),
            ..ExchangeRecord::default()
        }
    }

    pub(super) fn queue(&self, name: &str) -> QueueRecord {
        let mut arguments = self.arguments();
        if let Some(kind) = self.kind.as_ref().filter(|kind| *kind != "classic") {
            arguments.entry("x-queue-type").or_insert_with(|| kind.as_str().into());
        }
        let durable = flag(&self.durable, true);
        let auto_delete = flag(&self.auto_delete, false);
        QueueRecord { name: name.into(), durable, auto_delete, arguments, ..QueueRecord::default() }
    }
}

pub(super) async fn declare_exchange(host: &Host, name: &str, described: Described) -> Answered {
    Ok(Answer::Done { is_created: host.declare_exchange(described.exchange(name)).await? })
}

pub(super) async fn declare_queue(host: &Host, name: &str, described: Described) -> Answered {
    let planned = host.plan_queue(described.queue(name)).await?;
    let queue = host.declare_queue(&planned).await?;
    let is_created = queue.id() == planned.id();
    // A declaration postpones the expiry. Other queues need not be loaded for it.
    if !is_created && queue.settings.expires_ms.is_some() {
        Box::pin(links::ask(&host.amqp, &queue, Request::Count { is_use: true })).await?;
    }
    Ok(Answer::Done { is_created })
}

pub(super) async fn bind(
    host: &Host,
    source: &str,
    destination: &Destination,
    described: Described,
) -> Answered {
    host.bind(source, destination, &described.routing_key, described.arguments()).await?;
    Ok(Answer::Done { is_created: true })
}

impl Call {
    /// Creates the namespace of a virtual host. Returns false if it exists.
    pub(super) async fn create_virtual_host(&self, name: &str) -> Result<bool, Exception> {
        let rule = || {
            Code::PreconditionFailed.because(format_args!(
                "vhost '{name}' must be NAME or TENANT/NAME, with letters, digits and - = : . _"
            ))
        };
        let host = self.host_of(names::namespace_of(name, &self.home).ok_or_else(rule)?);
        let service = &self.amqp.service;
        if service.store.namespace(&host.namespace).await?.is_some() {
            return host.check_member().await.map(|()| false);
        }
        host.check(Permission::Administer(host.namespace.tenant().into())).await?;
        let policies = Policies {
            bundles: Bundles::even(service.config.default_bundles),
            replication_clusters: vec![service.config.cluster.clone()],
            ..Policies::default()
        };
        let create = async {
            service.remove_leftovers(&host.namespace).await?;
            service.store.create_namespace(&host.namespace, &policies).await
        };
        match create.await {
            Err(StoreError::Exists(_)) => return Ok(false),
            created => created?,
        }
        host.audit("create", "vhost", name);
        Ok(true)
    }

    pub(super) async fn delete_queue(&self, host: &str, name: &str) -> Answered {
        let host = self.host(host).await?;
        let queue = host.queue(name).await?;
        host.check_deleter(&queue).await?;
        let request =
            Request::Delete { only_if_unused: self.flag("if-unused"), only_if_empty: self.flag("if-empty") };
        links::ask(&self.amqp, &queue, request).await?;
        host.audit_queue("delete", &queue);
        Ok(Answer::Done { is_created: false })
    }

    pub(super) async fn purge(&self, host: &str, name: &str) -> Answered {
        let host = self.host(host).await?;
        let queue = host.queue(name).await?;
        host.check(may_consume(&queue)).await?;
        links::ask(&self.amqp, &queue, Request::Purge).await?;
        host.audit_queue("purge", &queue);
        Ok(Answer::Done { is_created: false })
    }

    pub(super) async fn unbind(
        &self,
        host: &str,
        source: &str,
        destination: &Destination,
        properties_key: &str,
    ) -> Answered {
        let host = self.member(host).await?;
        let exchange = host.exchange(source).await?;
        let bindings = self.amqp.state.topology.read(&host.namespace, |found| found.bindings_from(&exchange));
        let account = self.amqp.account_of(&host.namespace);
        for some in bindings.chunks(BINDINGS_PER_TURN) {
            for record in some {
                let Binding { key, arguments, .. } = &record.binding;
                if record.destination == *destination
                    && (views::properties_key(key, arguments) == properties_key
                        || (key == properties_key && arguments.is_empty()))
                {
                    host.unbind(source, destination, key, arguments).await?;
                    return Ok(Answer::Done { is_created: false });
                }
            }
            account.next_turn().await;
        }
        Err(names::not_found("binding", properties_key, &host.namespace))
    }
}
