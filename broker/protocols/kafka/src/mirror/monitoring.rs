//! Reports the mirrors and the share groups to `topics why` and to the metrics.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::{self, BoxFuture};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::{Metric, Monitoring};
use magnetar_broker_maintenance::inventory::Census;
use magnetar_broker_topic::Why;
use magnetar_common::text::count;
use magnetar_common::topic_name::TopicName;
use serde_json::json;

use super::Progress;
use crate::KafkaProtocol;

impl Monitoring for KafkaProtocol {
    fn explain<'a>(
        &'a self,
        _: &'a Arc<BrokerService>,
        topic: &'a TopicName,
        subscription: Option<&'a str>,
        why: &'a mut Why,
    ) -> BoxFuture<'a, ()> {
        if let Some(group) = subscription {
            self.state.share_queues.explain(topic, group, why);
        }
        let mirror = self.state.mirrors.running.lock().get(topic.namespace()).cloned();
        let progress = mirror
            .filter(|_| subscription.is_none())
            .and_then(|mirror| mirror.partitions.lock().get(topic).cloned());
        if let Some(progress) = progress {
            why.flowing = progress.stalled_because.is_none();
            why.because = match &progress.stalled_because {
                Some(reason) => format!("the mirror of a Kafka topic has stalled: {reason}"),
                None => format!(
                    "the topic mirrors a Kafka topic, and is {} offsets behind it",
                    count(progress.lag())
                ),
            };
            why.evidence["mirror"] = json!(progress);
        }
        future::ready(()).boxed()
    }

    fn metrics<'a>(
        &'a self,
        _: &'a Arc<BrokerService>,
        _: &'a Arc<Census>,
        _: usize,
    ) -> BoxFuture<'a, Vec<Metric>> {
        future::ready(self.mirror_metrics()).boxed()
    }
}

impl KafkaProtocol {
    fn mirror_metrics(&self) -> Vec<Metric> {
        let mut lags = Vec::new();
        let mut stalls = 0;
        for (namespace, mirror) in self.state.mirrors.running.lock().iter() {
            let partitions = mirror.partitions.lock();
            lags.push((
                vec![("namespace", namespace.to_string())],
                partitions.values().map(Progress::lag).sum(),
            ));
            stalls +=
                partitions.values().filter(|progress| progress.stalled_because.is_some()).count() as u64;
            stalls += u64::from(mirror.failure.lock().is_some());
        }
        vec![
            Metric {
                name: "magnetar_mirror_lag",
                help: "Number of offsets that this broker has still to copy from the source of a Kafka mirror",
                values: lags,
            },
            Metric {
                name: "magnetar_mirror_stalls",
                help: "Number of mirrored partitions, and of whole Kafka mirrors, that have stalled on this broker",
                values: vec![(Vec::new(), stalls)],
            },
        ]
    }
}
