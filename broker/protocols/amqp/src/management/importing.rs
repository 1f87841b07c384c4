//! Imports definitions in RabbitMQ's format, which is how people bring their topology along.
//!
//! The whole file is checked before anything changes, so only an outage or a concurrent change stops an import halfway.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_broker_metadata::access::Permission;
use magnetar_broker_metadata::definitions::{Described, is_declared};
use magnetar_broker_queue::host::{check_binding, check_same_queue};
use magnetar_broker_queue::names;
use magnetar_broker_queue::topology::{DeclaredQueue, Destination, Exchange, PolicyKind};
use serde::Deserialize;
use serde_json::json;

use super::imported_settings::{Plan, Skipped};
use super::{Answer, Answered, Call, imported_file, objects};
use crate::exception::{Code, Exception};
use crate::host::Host;

/// The exchange of RabbitMQ's firehose, which Magnetar does not have.
const TRACE_EXCHANGE: &str = "amq.rabbitmq.trace";

#[derive(Default, Deserialize)]
#[serde(default)]
struct Definitions {
    vhosts: Vec<Described>,
    exchanges: Vec<Described>,
    queues: Vec<Described>,
    bindings: Vec<Described>,
}

/// A virtual host with the objects that a file lists for it.
struct Imported {
    host: Host,
    /// Whether the list of virtual hosts or the request's path names it. Only then is it created.
    is_listed: bool,
    exchanges: Vec<Described>,
    queues: Vec<Described>,
    bindings: Vec<(Destination, Described)>,
}

/// Returns the destination of a binding, unless the broker itself makes that binding or that queue, or lacks its source.
fn destination_of(binding: &Described) -> Option<Destination> {
    let name = binding.destination.clone();
    if ["", TRACE_EXCHANGE].contains(&binding.source.as_str()) {
        None
    } else if binding.leads_to_exchange() {
        Some(Destination::Exchange(name))
    } else {
        (!name.starts_with(names::RESERVED_PREFIX)).then_some(Destination::Queue(name))
    }
}

impl Imported {
    /// Fails if any object could not be declared. `queues_max` is the limit that the file sets or removes.
    async fn check(&self, queues_max: Option<Option<u64>>) -> Result<(), Exception> {
        let host = &self.host;
        let store = &host.amqp.service.store;
        let exists = store.namespace(&host.namespace).await?.is_some();
        if exists {
            host.check_member().await?;
            host.amqp.layer.check_namespace(&host.namespace).await?;
        } else {
            // An administrator may declare anything in it.
            let tenant = host.namespace.tenant();
            host.check(Permission::Administer(tenant.into())).await?;
            if store.tenant(tenant).await?.is_none() {
                return Err(Code::NotFound
                    .because(format_args!("vhost '{}' needs the tenant '{tenant}'", host.name())));
            }
            if !self.is_listed {
                return Err(Code::PreconditionFailed.because(format_args!(
                    "vhost '{}' does not exist; create it, or add it to the list vhosts",
                    host.name()
                )));
            }
        }
        let mut exchanges = BTreeMap::new();
        for described in &self.exchanges {
            let exchange = Exchange::new(objects::exchange_record(&described.name, described))?;
            if exists {
                host.check_exchange_declaration(&exchange).await?;
            }
            let first = exchanges.entry(&described.name).or_insert_with(|| exchange.clone());
            host.check_same_exchange(&exchange.record, &first.record)?;
        }
        let mut queues = BTreeMap::new();
        let mut new_queues = BTreeSet::new();
        let mut new_topics = 0;
        for described in &self.queues {
            let record = objects::queue_record(&described.name, described);
            let queue = if exists {
                host.plan_queue(record).await?
            } else {
                DeclaredQueue::new(&host.namespace, record)?
            };
            let is_new = !exists || host.check_queue_declaration(&queue).await?;
            let is_first = is_new && new_queues.insert(&described.name);
            if is_first && exists && queue.is_stored() && !store.topic_exists(&queue.topic).await? {
                new_topics += 1;
            }
            check_same_queue(&queue, queues.entry(&described.name).or_insert_with(|| queue.clone()))?;
        }
        if new_topics > 0 {
            store.check_room(&host.namespace, new_topics).await?;
        }
        let queues_max = queues_max.unwrap_or(host.limits()?.max_queues);
        let count =
            host.amqp.layer.topology().read(&host.namespace, |known| known.queues.len()) + new_queues.len();
        if let Some(max) = queues_max.filter(|max| !new_queues.is_empty() && count as u64 > *max) {
            return Err(Code::PreconditionFailed.because(format_args!(
                "vhost '{}' would have {count} queues, above its limit of {max}",
                host.name()
            )));
        }
        for (destination, binding) in &self.bindings {
            if exists {
                host.check_binder(&binding.source, destination).await?;
            }
            let kind = match exchanges.get(&binding.source) {
                Some(exchange) => exchange.kind,
                None => host.exchange(&binding.source).await?.kind,
            };
            check_binding(kind, &binding.routing_key, &binding.arguments)?;
            match destination {
                Destination::Queue(name) if !queues.contains_key(name) => drop(host.queue(name).await?),
                Destination::Exchange(name) if !exchanges.contains_key(name) => {
                    drop(host.exchange(name).await?)
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn declare(self) -> Result<(), Exception> {
        for exchange in self.exchanges {
            objects::declare_exchange(&self.host, &exchange.name.clone(), exchange).await?;
        }
        for queue in self.queues {
            objects::declare_queue(&self.host, &queue.name.clone(), queue).await?;
        }
        for (destination, binding) in self.bindings {
            objects::bind(&self.host, &binding.source.clone(), &destination, binding).await?;
        }
        Ok(())
    }
}

impl Call {
    pub(super) async fn import(&self, only_host: Option<&str>) -> Answered {
        imported_file::check(&self.json()?, only_host.is_some())?;
        let mut definitions: Definitions = self.json()?;
        // `apply` has not created the copies of its objects, so it must not prune them.
        for described in
            definitions.exchanges.iter_mut().chain(&mut definitions.queues).chain(&mut definitions.bindings)
        {
            described.created_by = None;
        }
        let settings = Box::pin(self.plan_settings(only_host)).await?;
        let host_name =
            |described: &Described| only_host.or(described.vhost.as_deref()).unwrap_or("/").to_owned();
        let listed = definitions.vhosts.iter().filter(|_| only_host.is_none());
        let listed = BTreeSet::from_iter(listed.map(|host| host.name.clone()));
        let used = definitions
            .exchanges
            .iter()
            .chain(&definitions.queues)
            .chain(&definitions.bindings)
            .map(host_name);
        let mut hosts = BTreeMap::new();
        let mut host_names = BTreeMap::new();
        for name in BTreeSet::from_iter(listed.iter().cloned().chain(used).chain(settings.hosts())) {
            let namespace = names::namespace_of(&name, &self.home);
            let namespace = namespace.ok_or_else(|| {
                Code::PreconditionFailed
                    .because(format_args!("vhost '{name}' is not a valid name of a namespace"))
            })?;
            if let Some(other) = host_names.insert(namespace.clone(), name.clone()) {
                return Err(Code::PreconditionFailed.because(format_args!("vhosts '{other}' and '{name}' would both be the namespace {namespace}; rename one of them")));
            }
            let host = self.host_of(namespace);
            let is_listed = only_host.is_some() || listed.contains(&name);
            hosts.insert(
                name,
                Imported { host, is_listed, exchanges: Vec::new(), queues: Vec::new(), bindings: Vec::new() },
            );
        }
        let listed = "every virtual host of the file is listed";
        for exchange in definitions.exchanges.drain(..).filter(|exchange| is_declared(&exchange.name)) {
            hosts.get_mut(&host_name(&exchange)).expect(listed).exchanges.push(exchange);
        }
        for queue in definitions.queues.drain(..).filter(|queue| is_declared(&queue.name)) {
            hosts.get_mut(&host_name(&queue)).expect(listed).queues.push(queue);
        }
        for binding in definitions.bindings.drain(..) {
            let bindings = &mut hosts.get_mut(&host_name(&binding)).expect(listed).bindings;
            bindings.extend(destination_of(&binding).map(|destination| (destination, binding)));
        }
        for name in BTreeSet::from_iter(settings.hosts()) {
            let host = &hosts[&name].host;
            host.check(Permission::Administer(host.namespace.tenant().into())).await?;
        }
        for (name, imported) in &hosts {
            Box::pin(imported.check(settings.queues_max(name))).await?;
            for kind in [PolicyKind::Regular, PolicyKind::Operator] {
                imported.host.check_policy_limit(kind, settings.policy_names(name, kind))?;
            }
        }
        let skipped = Box::pin(self.apply_import(hosts, settings)).await.map_err(|error| {
            error.code.because(format_args!(
                "{}; the import has stopped halfway, and can be repeated",
                error.reason
            ))
        })?;
        Ok(Answer::Json(json!({ "skipped": skipped })))
    }

    async fn apply_import(
        &self,
        hosts: BTreeMap<String, Imported>,
        mut settings: Plan,
    ) -> Result<Skipped, Exception> {
        for name in hosts.keys() {
            self.create_virtual_host(name).await?;
            self.host(name).await?;
        }
        let late_policies = Box::pin(self.take_late_policies(&mut settings)).await?;
        // The other policies come before the queues, so that no message arrives without its limits.
        let skipped = Box::pin(self.apply_settings(settings)).await?;
        for imported in hosts.into_values() {
            Box::pin(imported.declare()).await?;
        }
        Box::pin(self.apply_policies(late_policies)).await?;
        Ok(skipped)
    }
}
