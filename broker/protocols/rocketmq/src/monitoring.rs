//! Reports RocketMQ's groups to `topics why`, and its connections to the metrics.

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

use crate::RocketMqProtocol;
use crate::partition::Activity;

impl Monitoring for RocketMqProtocol {
    /// The topic knows no consumer of a group's subscription, so its own diagnosis is right only while none reads.
    fn explain<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
        subscription: Option<&'a str>,
        why: &'a mut Why,
    ) -> BoxFuture<'a, ()> {
        let rocketmq = self.on(service);
        let activity = rocketmq
            .state
            .partitions
            .get(topic)
            .zip(subscription)
            .and_then(|(partition, group)| partition.activity(group, rocketmq.now()));
        if let Some(Activity { is_consumed, lock_holder }) = activity {
            let invisible = why.evidence["unackedMessages"].as_u64().unwrap_or(0);
            why.evidence["rocketmq"] = json!({ "consuming": is_consumed, "invisibleMessages": invisible, "lockHolder": lock_holder });
            let backlog = why.evidence["backlogEntries"].as_u64().unwrap_or(0);
            if is_consumed && backlog > 0 {
                why.flowing = true;
                why.because = format!(
                    "the RocketMQ group is consuming, and has {} entries left to read or commit",
                    count(backlog)
                );
                why.because.extend(
                    (invisible > 0).then(|| format!("; {invisible} popped messages are not acknowledged")),
                );
            } else if is_consumed {
                why.flowing = true;
                why.because = "the RocketMQ group has committed every message".to_owned();
            }
            why.because
                .extend(lock_holder.map(|client| format!("; the client {client:?} holds the queue's lock")));
        }
        future::ready(()).boxed()
    }

    fn metrics<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        _: &'a Arc<Census>,
        _: usize,
    ) -> BoxFuture<'a, Vec<Metric>> {
        let connections = self.on(service).state.connections.inside() as u64;
        future::ready(vec![Metric {
            name: "magnetar_rocketmq_connections",
            help: "Number of this broker's RocketMQ connections",
            values: vec![(Vec::new(), connections)],
        }])
        .boxed()
    }
}
