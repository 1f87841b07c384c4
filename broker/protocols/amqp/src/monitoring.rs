//! Reports queues, exchanges and bindings to `topics why` and to the metrics.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::{Metric, Monitoring};
use magnetar_broker_maintenance::inventory::Census;
use magnetar_broker_queue::names::virtual_host_of;
use magnetar_broker_queue::topology::{DeclaredQueue, VirtualHost};
use magnetar_broker_queue::{Counts, QueueKind, SUBSCRIPTION};
use magnetar_broker_topic::Why;
use magnetar_common::text::count;
use magnetar_common::topic_name::TopicName;
use serde_json::json;

use crate::{Amqp, AmqpProtocol};

/// Time after which a queue is left out of a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the reports of all queues in one scrape. It is well below Prometheus's default scrape timeout.
const ALL_REPORTS_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_REPORTS: usize = 256;
const EXCHANGES_NAMED_MAX: usize = 5;

/// A queue for the metrics, with its index in the census if it has one.
type Candidate = (Arc<DeclaredQueue>, Option<usize>);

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
            match (amqp.layer.queue_on(topic), subscription) {
                (Some(queue), None) => {
                    if let Some(counts) = amqp.counts_of(&queue).await {
                        crate::inspection::explain_limits(&queue, counts, why);
                    }
                    amqp.explain_routes(&queue, why);
                }
                (Some(queue), Some(SUBSCRIPTION)) => {
                    if let Some(counts) = amqp.counts_of(&queue).await {
                        explain_delivery(counts, why);
                    }
                }
                _ => {}
            }
        }
        .boxed()
    }

    fn metrics<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        census: &'a Arc<Census>,
        objects_max: usize,
    ) -> BoxFuture<'a, Vec<Metric>> {
        async move {
            let amqp = self.on(service);
            let mut metrics = amqp.queue_metrics(census, objects_max).await;
            metrics.extend(amqp.broker_metrics(objects_max));
            metrics
        }
        .boxed()
    }
}

/// The topic takes the queue for a consumer, so its diagnosis is wrong whenever the queue's own consumers are the cause.
fn explain_delivery(Counts { ready, unacknowledged, consumers, .. }: Counts, why: &mut Why) {
    why.evidence["amqp"] =
        json!({ "ready": ready, "unacknowledged": unacknowledged, "consumers": consumers });
    let waiting = count(ready);
    let held = count(unacknowledged);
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
    async fn counts_of(&self, queue: &DeclaredQueue) -> Option<Counts> {
        self.within(REPORT_TIMEOUT, self.layer.report(queue)).await.flatten()
    }

    /// Names the exchanges that are bound to the queue, because a missing binding is the usual reason for an empty one.
    fn explain_routes(&self, queue: &DeclaredQueue, why: &mut Why) {
        let mut bindings = self.layer.bindings_to_queue(queue);
        bindings.retain(|record| self.layer.topology().is_in_force(queue.namespace(), record));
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

    /// Selects the queues of this broker that may be among the `most` longest, without a request to any queue. Returns
    /// each with its index in the census, and the number of this broker's queues.
    fn longest_queues(&self, census: &Census, most: usize) -> (Vec<Candidate>, usize) {
        let queues = self.layer.topology().queues_where(|_| true);
        if queues.is_empty() {
            return (Vec::new(), 0);
        }
        let indexes: HashMap<&TopicName, usize> =
            census.topics.iter().map(|(topic, _)| topic).zip(0..).collect();
        let mut stored = Vec::new();
        let mut in_memory = Vec::new();
        for queue in queues {
            if !queue.is_stored() {
                if self.layer.is_running(&queue) {
                    in_memory.push((queue, None));
                }
            } else if let Some(&at) = indexes.get(&queue.topic) {
                stored.push((queue, Some(at)));
            } else if self.service.ownership.is_held(&queue.topic) {
                stored.push((queue, None));
            }
        }
        let total = stored.len() + in_memory.len();
        let backlog = |at: &Option<usize>| at.map(|at| census.subscriptions[at].backlog);
        Metric::keep_first(&mut stored, most, |(one, one_at), (other, other_at)| {
            backlog(other_at).cmp(&backlog(one_at)).then_with(|| one.topic.cmp(&other.topic))
        });
        // Only a queue in memory knows its length, so each of them is asked.
        stored.append(&mut in_memory);
        (stored, total)
    }

    /// Returns the counts of those queues for which they are known. A queue that does not run has no consumers, and
    /// the backlog of its subscription is ready.
    async fn counts_for_metrics(
        &self,
        census: &Census,
        queues: Vec<Candidate>,
    ) -> Vec<(Arc<DeclaredQueue>, Counts)> {
        let idle = |ready| Counts { ready, ..Counts::default() };
        let mut known = Vec::new();
        let mut reports = Vec::new();
        let mut with_backlog = Vec::new();
        for (queue, at) in queues {
            if self.layer.is_running(&queue) {
                reports.push(async move { self.counts_of(&queue).await.map(|counts| (queue, counts)) });
                continue;
            }
            let Some(at) = at else { continue };
            if queue.settings.kind == QueueKind::Stream {
                let (start, end) = census.topics[at].1.indexes;
                known.push((queue, idle(end.saturating_sub(start))));
            } else if census.subscriptions[at].backlog == 0 {
                known.push((queue, idle(0)));
            } else {
                with_backlog.push(queue);
            }
        }
        let reports = stream::iter(reports)
            .buffer_unordered(CONCURRENT_REPORTS)
            .take_until(self.service.clock.sleep(ALL_REPORTS_TIMEOUT))
            .collect::<Vec<_>>();
        let topics = HashSet::from_iter(with_backlog.iter().map(|queue| queue.topic.clone()));
        let (reports, backlogs) =
            tokio::join!(reports, self.service.inventory.backlogs_of(topics, SUBSCRIPTION));
        known.extend(reports.into_iter().flatten());
        for queue in with_backlog {
            if let Some(&backlog) = backlogs.get(&queue.topic) {
                known.push((queue, idle(backlog)));
            }
        }
        known
    }

    /// Returns the metrics of this broker's `most` longest queues, under the names of RabbitMQ's Prometheus plugin.
    async fn queue_metrics(&self, census: &Arc<Census>, most: usize) -> Vec<Metric> {
        let amqp = self.clone();
        let shared = Arc::clone(census);
        let selecting = self.service.inventory.counting.compute(move || amqp.longest_queues(&shared, most));
        let Some((queues, total)) = selecting.await else { return Vec::new() };
        let mut reports = self.counts_for_metrics(census, queues).await;
        let length = |counts: &Counts| counts.ready + counts.unacknowledged;
        Metric::keep_first(&mut reports, most, |(one, one_counts), (other, other_counts)| {
            length(other_counts).cmp(&length(one_counts)).then_with(|| one.topic.cmp(&other.topic))
        });
        let labels = |queue: &DeclaredQueue| {
            vec![("vhost", virtual_host_of(queue.namespace()).to_owned()), ("queue", queue.name().to_owned())]
        };
        let metric = |name, help, value: fn(&Counts) -> u64| Metric {
            name,
            help,
            values: reports.iter().map(|(queue, counts)| (labels(queue), value(counts))).collect(),
        };
        let streams = reports.iter().filter(|(queue, _)| queue.settings.kind == QueueKind::Stream);
        vec![
            Metric::omitted("queues", total - reports.len()),
            Metric {
                name: "magnetar_amqp_stream",
                help: "1 for a queue that is a stream, whose messages stay ready after they were read",
                values: streams.map(|(queue, _)| (labels(queue), 1)).collect(),
            },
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

    /// Returns the totals of this broker, and those of the `most` virtual hosts with the most queues.
    fn broker_metrics(&self, most: usize) -> Vec<Metric> {
        let topology = self.layer.topology();
        let single = |name, help, value| Metric { name, help, values: vec![(Vec::new(), value)] };
        let mut hosts = Vec::new();
        for namespace in topology.namespaces() {
            let queues = topology.read(&namespace, |host| host.queues.len());
            hosts.push((std::cmp::Reverse(queues), namespace));
        }
        let omitted = Metric::keep_first(&mut hosts, most, Ord::cmp);
        let of_hosts = |name, help, value: fn(&VirtualHost) -> usize| {
            let mut values = Vec::new();
            for (_, namespace) in &hosts {
                let labels = vec![("vhost", virtual_host_of(namespace).to_owned())];
                values.push((labels, topology.read(namespace, value) as u64));
            }
            Metric { name, help, values }
        };
        vec![
            Metric::omitted("virtual_hosts", omitted),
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
