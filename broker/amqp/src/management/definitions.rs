//! Exports and imports definitions in RabbitMQ's format, which is how people bring their topology along.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::objects::{self, Described};
use super::policies::{policy_views, push_parameters};
use super::{Answer, Answered, Call, views};
use crate::exception::Code;
use crate::host::Host;
use crate::topology::{Destination, Exchange, PolicyKind, Queue};
use crate::{RABBITMQ_VERSION, names};

/// The lists that an import reads. A file must have at least one.
const SECTIONS: [&str; 8] =
    ["vhosts", "exchanges", "queues", "bindings", "users", "permissions", "policies", "parameters"];

#[derive(Default, Deserialize)]
#[serde(default)]
struct Definitions {
    vhosts: Vec<Described>,
    exchanges: Vec<Described>,
    queues: Vec<Described>,
    bindings: Vec<Described>,
}

impl Call {
    pub(super) async fn export(&self, host: Option<&str>) -> Answered {
        let hosts = self.members(host).await?;
        let is_declared = |name: &str| !name.is_empty() && !name.starts_with(names::RESERVED_PREFIX);
        let is_lasting = |queue: &Queue| queue.record.exclusive_to.is_none() && is_declared(queue.name());
        let virtual_hosts = Value::from_iter(hosts.iter().map(views::virtual_host));
        let start = format!(
            r#"{{"rabbit_version":"{RABBITMQ_VERSION}","rabbitmq_version":"{RABBITMQ_VERSION}","vhosts":{virtual_hosts},"exchanges":["#
        );
        let mut listing = self.listing(&hosts, &start);
        for host in &hosts {
            for exchange in views::exchanges(host) {
                if is_declared(&exchange.record.name) {
                    listing.push(&views::exchange(host, &exchange.record)).await?;
                }
            }
        }
        listing.write(r#"],"queues":["#);
        for host in &hosts {
            for queue in views::queues(host) {
                if is_lasting(&queue) {
                    listing.push(&views::queue(host, &queue)).await?;
                }
            }
        }
        listing.write(r#"],"bindings":["#);
        for host in &hosts {
            let is_wanted = |_: &str, destination: &Destination| match destination {
                Destination::Queue(name) => self
                    .amqp
                    .state
                    .topology
                    .queue(&host.namespace, name)
                    .is_some_and(|queue| is_lasting(&queue)),
                Destination::Exchange(_) => true,
            };
            views::push_bindings(&mut listing, host, &is_wanted).await?;
        }
        listing.write(r#"],"policies":["#);
        for view in hosts.iter().flat_map(|host| policy_views(host, PolicyKind::Regular)) {
            listing.push(&view).await?;
        }
        listing.write(r#"],"parameters":["#);
        for host in &hosts {
            push_parameters(&mut listing, host).await?;
        }
        if host.is_none() {
            listing.write(r#"],"global_parameters":[],"topic_permissions":[],"users":["#);
            self.push_users(&mut listing).await?;
            listing.write(r#"],"permissions":["#);
            self.push_permissions(&mut listing, &self.all_administered(None).await?, None).await?;
        }
        listing.write("]}");
        Ok(Answer::Listed(listing))
    }

    /// Checks a whole file, and then declares what it lists. An import that fails halfway can be repeated.
    pub(super) async fn import(&self, only_host: Option<&str>) -> Answered {
        let sections: BTreeMap<String, IgnoredAny> = self.json()?;
        if !SECTIONS.iter().any(|name| sections.contains_key(*name)) {
            return Err(Code::PreconditionFailed.because(format_args!(
                "this is no file of RabbitMQ's definitions, because it has none of the lists {}",
                SECTIONS.join(", ")
            )));
        }
        let definitions: Definitions = self.json()?;
        let mut settings = Box::pin(self.plan_settings(only_host)).await?;
        let host_name =
            |described: &Described| only_host.or(described.vhost.as_deref()).unwrap_or("/").to_owned();
        let listed = definitions.vhosts.iter().filter(|_| only_host.is_none()).map(|host| host.name.clone());
        let used = definitions
            .exchanges
            .iter()
            .chain(&definitions.queues)
            .chain(&definitions.bindings)
            .map(host_name);
        let mut hosts = BTreeMap::<String, Host>::new();
        let mut host_names = BTreeMap::new();
        for name in BTreeSet::from_iter(listed.chain(used).chain(settings.hosts())) {
            let namespace = names::namespace_of(&name, &self.home);
            let namespace = namespace.ok_or_else(|| {
                Code::PreconditionFailed
                    .because(format_args!("vhost '{name}' is not a valid name of a namespace"))
            })?;
            if let Some(other) = host_names.insert(namespace.clone(), name.clone()) {
                return Err(Code::PreconditionFailed.because(format_args!("vhosts '{other}' and '{name}' would both be the namespace {namespace}; rename one of them")));
            }
            hosts.entry(name).or_insert_with(|| self.host_of(namespace));
        }
        let is_own = |described: &&Described| {
            !described.name.is_empty() && !described.name.starts_with(names::RESERVED_PREFIX)
        };
        for exchange in definitions.exchanges.iter().filter(is_own) {
            Exchange::new(exchange.exchange(&exchange.name))?;
        }
        for queue in &definitions.queues {
            Queue::new(&hosts[&host_name(queue)].namespace, queue.queue(&queue.name))?;
        }
        for name in hosts.keys() {
            self.create_virtual_host(name).await?;
            self.host(name).await?;
        }
        let late_policies = Box::pin(self.take_late_policies(&mut settings)).await?;
        // The other policies come before the queues, so that no message arrives without its limits.
        let skipped = Box::pin(self.apply_settings(settings)).await?;
        for exchange in definitions.exchanges.iter().filter(is_own) {
            objects::declare_exchange(&hosts[&host_name(exchange)], &exchange.name, exchange.clone()).await?;
        }
        for queue in definitions.queues.iter().filter(is_own) {
            objects::declare_queue(&hosts[&host_name(queue)], &queue.name, queue.clone()).await?;
        }
        for binding in definitions.bindings.iter().filter(|binding| !binding.source.is_empty()) {
            let name = binding.destination.clone();
            let destination = if binding.destination_type == "exchange" {
                Destination::Exchange(name)
            } else {
                Destination::Queue(name)
            };
            if !matches!(&destination, Destination::Queue(name) if name.starts_with(names::RESERVED_PREFIX)) {
                objects::bind(&hosts[&host_name(binding)], &binding.source, &destination, binding.clone())
                    .await?;
            }
        }
        Box::pin(self.apply_policies(late_policies)).await?;
        Ok(Answer::Json(json!({ "skipped": skipped })))
    }
}
