//! Reports queues, exchanges and bindings to `topics why` and to the metrics.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use magnetar_broker_core::protocol::{Metric, Monitoring};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::Why;
use magnetar_common::text::count;
use magnetar_common::topic_name::TopicName;
use serde_json::json;

use crate::names::{self, SUBSCRIPTION, virtual_host_of};
use crate::queue::Counts;
use crate::topology::{Queue, VirtualHost};
use crate::{Amqp, AmqpProtocol};

/// Time after which a queue is left out of a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const CONCURRENT_REPORTS: usize = 64;
const EXCHANGES_NAMED_MAX: usize = 5;

impl Monitoring for AmqpProtocol {
    fn explain<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
        subscription: Option<&'a str>,
        why: &'a mut Why,
    ) -> BoxFuture<'a, ()> {
        async move {
            let amqp = self.on(service);
            let queue =
                names::queue_of(topic).and_then(|name| amqp.state.topology.queue(topic.namespace(), &name));
            match (queue.filter(|queue| queue.is_stored()), subscription) {
                (Some(queue), None) => {
                    if let Some(counts) = amqp.counts_of(&queue).await {
                        crate::inspection::explain_limits(&queue, counts, why);
                    }
                    amqp.explain_routes(&queue, why);
                }
                (Some(queue), Some(SUBSCRIPTION)) => {
                    amqp.counts_of(&queue).await.into_iter().for_each(|counts| explain_delivery(counts, why))
                }
                _ => {}
            }
        }
        .boxed()
    }

    fn metrics<'a>(&'a self, service: &'a Arc<BrokerService>) -> BoxFuture<'a, Vec<Metric>> {
        async move {
            let amqp = self.on(service);
            [amqp.queue_metrics().await, amqp.broker_metrics()].concat()
        }
        .boxed()
    }
}

/// The topic takes the queue for a consumer, so its diagnosis is wrong whenever the queue's own consumers are the cause.
fn explain_delivery(Counts { ready, unacknowledged, consumers, .. }: Counts, why: &mut Why) {
    why.evidence["amqp"] =
        json!({ "ready": ready, "unacknowledged": unacknowledged, "consumers": consumers });
    let (waiting, held) = (count(ready), count(unacknowledged));
    if consumers == 0 {
        why.flowing = ready == 0;
        why.because =
            format!("the AMQP queue has no consumer; ready messages: {waiting}, unacknowledged: {held}");
    } else if unacknowledged > 0 && ready > 0 {
        why.because = format!(
            "the AMQP queue's consumers get more messages when they acknowledge, or with a higher prefetch; ready messages: {waiting}, unacknowledged: {held}"
        );
    } else if unacknowledged > 0 {
        why.because =
            format!("the AMQP queue's consumers have received every message; unacknowledged: {held}");
    }
}

impl Amqp {
    async fn counts_of(&self, queue: &Queue) -> Option<Counts> {
        self.within(REPORT_TIMEOUT, self.state.queues.report(queue)).await.flatten()
    }

    /// Names the exchanges that are bound to the queue, because a missing binding is the usual reason for an empty one.
    fn explain_routes(&self, queue: &Queue, why: &mut Why) {
        let mut bindings = self.bindings_to_queue(queue);
        bindings.retain(|record| self.state.topology.is_in_force(queue.namespace(), record));
        let sources = BTreeSet::from_iter(bindings.iter().map(|record| &*record.binding.source));
        let named = Vec::from_iter(sources.iter().take(EXCHANGES_NAMED_MAX).map(|name| format!("{name:?}")))
            .join(", ");
        why.because += &match sources.len() {
            0 => "; the AMQP queue has no binding, so only the default exchange routes to it".to_owned(),
            1..=EXCHANGES_NAMED_MAX => format!("; the AMQP queue is bound to {named}"),
            all => format!("; the AMQP queue is bound to {named} and {} more", all - EXCHANGES_NAMED_MAX),
        };
        why.evidence["amqp"] = json!({ "exchanges": sources });
    }

    /// Returns the metrics of the queues that run on this broker, under the names of RabbitMQ's Prometheus plugin.
    async fn queue_metrics(&self) -> Vec<Metric> {
        let running = self
            .state
            .topology
            .queues_where(|_| true)
            .into_iter()
            .filter(|queue| self.state.queues.is_running(queue));
        let reports = Vec::from_iter(
            running.map(|queue| async move { self.counts_of(&queue).await.map(|counts| (queue, counts)) }),
        );
        let reports: Vec<_> = stream::iter(reports).buffered(CONCURRENT_REPORTS).collect().await;
        let metric = |name, help, value: fn(&Counts) -> u64| {
            let labels = |queue: &Queue| {
                vec![
                    ("vhost", virtual_host_of(queue.namespace()).to_owned()),
                    ("queue", queue.name().to_owned()),
                ]
            };
            Metric {
                name,
                help,
                values: reports
                    .iter()
                    .flatten()
                    .map(|(queue, counts)| (labels(queue), value(counts)))
                    .collect(),
            }
        };
        vec![
            metric("rabbitmq_queue_messages", "Number of ready and unacknowledged messages", |counts| {
                counts.ready + counts.unacknowledged
            }),
            metric(
                "rabbitmq_queue_messages_ready",
                "Number of messages that wait for a consumer",
                |counts| counts.ready,
            ),
            metric(
                "rabbitmq_queue_messages_unacked",
                "Number of messages that consumers have not acknowledged",
                |counts| counts.unacknowledged,
            ),
            metric("rabbitmq_queue_consumers", "Number of the queue's consumers", |counts| counts.consumers),
            metric(
                "rabbitmq_queue_messages_published_total",
                "Number of messages that AMQP clients have published to the queue since it was loaded",
                |counts| counts.published,
            ),
        ]
    }

    fn broker_metrics(&self) -> Vec<Metric> {
        let (topology, single) = (&self.state.topology, |name, help, value| Metric {
            name,
            help,
            values: vec![(Vec::new(), value)],
        });
        let of_hosts = |name, help, value: fn(&VirtualHost) -> usize| {
            let of_host = |namespace| {
                (
                    vec![("vhost", virtual_host_of(&namespace).to_owned())],
                    topology.read(&namespace, value) as u64,
                )
            };
            Metric { name, help, values: topology.namespaces().into_iter().map(of_host).collect() }
        };
        vec![
            single(
                "rabbitmq_connections",
                "Number of this broker's AMQP connections",
                self.state.connections.inside() as u64,
            ),
            single(
                "magnetar_amqp_unroutable_messages_total",
                "Number of messages that this broker could route to no queue",
                self.state.unroutable.load(Ordering::Relaxed),
            ),
            of_hosts("magnetar_amqp_queues", "Number of queues in the whole cluster", |host| {
                host.queues.len()
            }),
            of_hosts("magnetar_amqp_exchanges", "Number of exchanges in the whole cluster", |host| {
                host.exchanges.len()
            }),
            of_hosts("magnetar_amqp_bindings", "Number of bindings in the whole cluster", |host| {
                host.count_bindings()
            }),
        ]
    }
}
