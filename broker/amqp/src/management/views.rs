//! Describes virtual hosts, exchanges, queues and bindings as RabbitMQ's management API does.

use std::sync::Arc;

use futures::{StreamExt, stream};
use magnetar_broker_core::access::{Permission, Scope};
use magnetar_common::topic_name::encode;
use regex::RegexBuilder;
use serde_json::{Value, json};

use super::listing::Listing;
use super::{Answer, Answered, Call};
use crate::exception::{Code, Exception};
use crate::host::Host;
use crate::names;
use crate::queue::Request;
use crate::topology::{Applied, Arguments, Destination, Exchange, ExchangeRecord, Queue};
use crate::{RABBITMQ_VERSION, links};

/// Number of queues that a listing asks for their counts at the same time.
const CONCURRENT_COUNTS: usize = 16;
/// Time after which a queue is listed without its counts.
const COUNT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
const PAGE_SIZE_DEFAULT: usize = 100;
const PATTERN_BYTES_MAX: usize = 1 << 20;

pub(super) fn virtual_host(host: &Host) -> Value {
    json!({ "name": host.name() })
}

pub(super) fn exchange(host: &Host, record: &ExchangeRecord) -> Value {
    json!({
        "name": record.name, "vhost": host.name(), "type": record.kind, "durable": record.durable,
        "auto_delete": record.auto_delete, "internal": record.internal, "arguments": record.arguments,
    })
}

pub(super) fn queue(host: &Host, queue: &Queue) -> Value {
    let record = &queue.record;
    json!({
        "name": record.name, "vhost": host.name(), "type": queue.settings.kind.name(),
        "durable": record.durable, "auto_delete": record.auto_delete, "arguments": record.arguments,
    })
}

/// Adds the policies of a queue or an exchange to its description.
pub(super) fn with_policies(mut described: Value, policies: &Applied) -> Value {
    for (field, policy) in [("policy", &policies.regular), ("operator_policy", &policies.operator)] {
        if let Some(policy) = policy {
            described[field] = policy.record.name.as_str().into();
        }
    }
    described["effective_policy_definition"] = policies.definition().into();
    described
}

/// Returns the name by which a path identifies one of the bindings between a source and a destination.
pub(super) fn properties_key(key: &str, arguments: &Arguments) -> String {
    let sum = magnetar_proto_base::checksum::crc32c(json!(arguments).to_string().as_bytes());
    match (key, arguments.is_empty()) {
        ("", true) => "~".into(),
        (_, true) => encode(key),
        (_, false) => format!("{}~{sum:08x}", encode(key)),
    }
}

fn binding(host: &Host, source: &str, key: &str, destination: &Destination, arguments: &Arguments) -> Value {
    let (kind, name) = destination.kind_and_name();
    json!({
        "source": source, "vhost": host.name(), "destination": name, "destination_type": kind,
        "routing_key": key, "arguments": arguments, "properties_key": properties_key(key, arguments),
    })
}

pub(super) fn exchanges(host: &Host) -> Vec<Arc<Exchange>> {
    host.amqp.state.topology.read(&host.namespace, |found| found.exchanges.values().cloned().collect())
}

/// Lists the declared bindings whose source and destination pass a test.
pub(super) async fn push_bindings(
    listing: &mut Listing,
    host: &Host,
    is_wanted: &(dyn Fn(&str, &Destination) -> bool + Sync),
) -> Result<(), Exception> {
    let topology = &host.amqp.state.topology;
    for record in topology.read(&host.namespace, |found| found.bindings()) {
        let own = &record.binding;
        if is_wanted(&own.source, &record.destination) && topology.is_in_force(&host.namespace, &record) {
            listing.push(&binding(host, &own.source, &own.key, &record.destination, &own.arguments)).await?;
        } else {
            listing.skip().await;
        }
    }
    Ok(())
}

pub(super) fn queues(host: &Host) -> Vec<Arc<Queue>> {
    host.amqp.state.topology.read(&host.namespace, |found| found.queues.values().cloned().collect())
}

impl Call {
    pub(super) async fn overview(&self) -> Answered {
        let hosts = self.members(None).await?;
        let total = |count: fn(&Host) -> usize| hosts.iter().map(count).sum::<usize>();
        Ok(Answer::Json(json!({
            "management_version": RABBITMQ_VERSION, "rabbitmq_version": RABBITMQ_VERSION,
            "product_name": "Magnetar", "product_version": env!("CARGO_PKG_VERSION"),
            "cluster_name": self.amqp.service.config.cluster,
            "object_totals": { "queues": total(|host| queues(host).len()), "exchanges": total(|host| exchanges(host).len()) },
        })))
    }

    pub(super) async fn list_virtual_hosts(&self) -> Answered {
        Ok(Answer::Json(self.members(None).await?.iter().map(virtual_host).collect()))
    }

    pub(super) async fn list_exchanges(&self, host: Option<&str>) -> Answered {
        let hosts = self.members(host).await?;
        let mut listing = self.listing(&hosts, "[");
        for host in &hosts {
            for found in exchanges(host) {
                listing.push(&with_policies(exchange(host, &found.record), &found.policies)).await?;
            }
        }
        listing.write("]");
        Ok(Answer::Listed(listing))
    }

    /// Lists bindings, including that of each queue to the default exchange.
    pub(super) async fn list_bindings(
        &self,
        host: Option<&str>,
        source: Option<&str>,
        destination: Option<Destination>,
    ) -> Answered {
        let is_wanted = |from: &str, to: &Destination| {
            source.is_none_or(|source| source == from)
                && destination.as_ref().is_none_or(|wanted| wanted == to)
        };
        let hosts = self.members(host).await?;
        let mut listing = self.listing(&hosts, "[");
        for host in &hosts {
            for found in queues(host) {
                let to = Destination::Queue(found.name().into());
                if is_wanted("", &to) {
                    listing.push(&binding(host, "", found.name(), &to, &Arguments::new())).await?;
                }
            }
            push_bindings(&mut listing, host, &is_wanted).await?;
        }
        listing.write("]");
        Ok(Answer::Listed(listing))
    }

    async fn counted(&self, host: &Host, found: &Arc<Queue>) -> Result<Value, Exception> {
        let asked = self
            .amqp
            .within(COUNT_TIMEOUT, links::ask(&self.amqp, found, Request::Count { is_use: false }))
            .await;
        let counts = asked.ok_or_else(|| links::timed_out(found))??.counts();
        let mut described = with_policies(queue(host, found), &found.policies);
        let state = json!({
            "topic": found.is_stored().then(|| found.topic.as_str()),
        "state": "running", "exclusive": found.record.exclusive_to.is_some(), "consumers": counts.consumers,
            "messages": counts.ready + counts.unacknowledged, "messages_ready": counts.ready,
            "messages_unacknowledged": counts.unacknowledged,
            "message_stats": { "publish": counts.published, "publish_details": { "rate": counts.published_per_second } },
        });
        if let (Value::Object(described), Value::Object(state)) = (&mut described, state) {
            described.extend(state);
        }
        Ok(described)
    }

    pub(super) async fn show_queue(&self, host: &str, name: &str) -> Answered {
        let host = self.host(host).await?;
        let missing = || names::not_found("queue", name, &host.namespace);
        host.check(Permission::Lookup(Scope::Topic(
            names::topic_of(&host.namespace, name).ok_or_else(missing)?,
        )))
        .await?;
        let found = self.amqp.state.topology.queue(&host.namespace, name).ok_or_else(missing)?;
        self.counted(&host, &found).await.map(Answer::Json)
    }

    /// Lists queues. With `page`, the answer is one page of those whose names contain or match `name`.
    pub(super) async fn list_queues(&self, host: Option<&str>) -> Answered {
        let hosts = self.members(host).await?;
        let mut found = Vec::new();
        for (index, host) in hosts.iter().enumerate() {
            let own = if self.flag("dead_letters") {
                super::moving::dead_letter_queues(host).await
            } else {
                queues(host)
            };
            found.extend(own.into_iter().map(|queue| (index, queue)));
        }
        let total = found.len();
        if let Some(name) = self.parameter("name") {
            let pattern = if self.flag("use_regex") { name.to_owned() } else { regex::escape(name) };
            let pattern =
                RegexBuilder::new(&pattern).case_insensitive(true).size_limit(PATTERN_BYTES_MAX).build();
            let pattern = pattern.map_err(|error| Code::PreconditionFailed.because(error))?;
            found.retain(|(_, queue)| pattern.is_match(queue.name()));
        }
        let number = |name| {
            self.parameter(name).and_then(|text| text.parse::<usize>().ok()).filter(|number| *number > 0)
        };
        let filtered = found.len();
        let page = number("page");
        let page_size = page.map_or(usize::MAX, |_| number("page_size").unwrap_or(PAGE_SIZE_DEFAULT));
        let shown = found.into_iter().skip((page.unwrap_or(1) - 1).saturating_mul(page_size)).take(page_size);
        let all_hosts = &hosts;
        let describe = |(index, one): (usize, Arc<Queue>)| async move {
            let host = &all_hosts[index];
            let described = || with_policies(queue(host, &one), &one.policies);
            if self.flag("disable_stats") {
                return described();
            }
            self.counted(host, &one).await.unwrap_or_else(|_| {
                let mut down = described();
                down["state"] = "down".into();
                down
            })
        };
        let mut listing = self.listing(&hosts, if page.is_some() { r#"{"items":["# } else { "[" });
        let count = shown.len();
        let mut items = stream::iter(shown).map(describe).buffered(CONCURRENT_COUNTS);
        while let Some(item) = items.next().await {
            listing.push(&item).await?;
        }
        listing.write("]");
        if let Some(page) = page {
            listing.write(&format!(
                r#","total_count":{total},"filtered_count":{filtered},"item_count":{count},"page":{page},"page_size":{page_size},"page_count":{}}}"#,
                filtered.div_ceil(page_size)
            ));
        }
        Ok(Answer::Listed(listing))
    }
}
