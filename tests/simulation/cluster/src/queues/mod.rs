//! Checks the options of queues, queues in memory, and JMS. A violated rule panics, which fails the run.
//!
//! Each part has its own queues, and states its rule.

mod crashes;
mod jms;
mod memory;
mod options;
mod schedules;
mod xa;

use std::time::Duration;

use futures::future::{join, join5};
use serde_json::{Value, json};

pub(crate) use self::jms::Jms;
use crate::clients::Context;
use crate::clients::amqp::options::Queue;
use crate::dice::Dice;
use crate::plan::{ClusterPlan, Fault, Node};
use crate::world::sleep;

/// The namespace whose queues move at random times, and the one whose parts move their own queues.
const TURBULENT: &str = "public/default";
const SCRIPTED: &str = "public/scripted";
const MEMORY_BYTES: usize = 16 << 20;

/// Gives the cluster a second broker, little memory, and no delay that would outlast a client's return after a move.
pub(crate) fn adapt(cluster: &mut ClusterPlan) {
    cluster.is_alone = false;
    cluster.brokers = cluster.brokers.max(2);
    cluster.memory_bytes = Some(MEMORY_BYTES);
    cluster.latency = cluster.latency.min(Duration::from_millis(1));
    cluster.exclude_stalling_disks();
}

/// Returns the number of checked messages, as text.
pub(crate) async fn run(context: &Context, dice: &Dice) -> String {
    context.demand("PUT", &format!("namespaces/{SCRIPTED}"), &Value::Null).await;
    let queue = |namespace, name| Queue { context, dice, namespace, name };
    let has_crashes = dice.percent(50);
    let is_durable = has_crashes || dice.percent(70);
    let jms = Jms { context, dice, namespace: TURBULENT };
    let turbulent = join5(
        options::select(queue(TURBULENT, "selected"), is_durable),
        options::keep_groups(queue(TURBULENT, "grouped"), is_durable, has_crashes),
        jms.run_pipeline(),
        jms.subscribe_durably(),
        jms.schedule(),
    );
    let ((selected, grouped, transactions, subscribed, scheduled), (), manager, (), _) = join5(
        turbulent,
        jms.resend(),
        Box::pin(jms.copy_with_xa()),
        Box::pin(jms.crash_until_exhausted()),
        join(disturb(context, dice, has_crashes), Box::pin(raise_coordinators(context, dice, has_crashes))),
    )
    .await;
    sleep(context.plan.cluster.lease + Duration::from_secs(30)).await;
    let scripted = async {
        options::take_all(queue(SCRIPTED, "claimed")).await
            + options::delay_retries(queue(SCRIPTED, "retried")).await
    };
    let browsed = options::browse(queue(TURBULENT, "browsed"), is_durable);
    let (scripted, browsed, copied, released, resent) = join5(
        scripted,
        browsed,
        jms.check_pipeline(transactions),
        jms.check_schedules(scheduled),
        jms.check_resends(),
    )
    .await;
    let of_jms = subscribed
        + resent
        + copied
        + released
        + jms.request_and_reply().await
        + jms.pass_refusing_target().await;
    let delayed =
        async { jms.pass_refusing_rocketmq_queue().await + jms.pass_oversized_delayed_message().await };
    let scheduled = async { jms.pass_oversized_message().await + jms.pass_message_above_byte_limit().await };
    let (delayed, scheduled, filled, of_xa, kept) = join5(
        delayed,
        scheduled,
        jms.fill_short_queue(),
        Box::pin(jms.check_xa(manager)),
        Box::pin(jms.check_crashes()),
    )
    .await;
    let of_jms = of_jms + delayed + scheduled + filled + of_xa + kept;
    let paged = memory::page_out(queue(TURBULENT, "paged")).await;
    let fanned_out = memory::outlive_subscriber(queue(TURBULENT, "surviving")).await;
    format!("messages={}", selected + grouped + scripted + browsed + paged + fanned_out + of_jms)
}

async fn move_queues(context: &Context, namespace: &str) {
    context.demand("PUT", &format!("namespaces/{namespace}/unload"), &Value::Null).await;
}

/// Raises the number of coordinators during the crashes of some seeds, while transactions are open and a branch is in doubt.
async fn raise_coordinators(context: &Context, dice: &Dice, has_crashes: bool) {
    if has_crashes && dice.percent(50) {
        sleep(dice.millis(0..=10_000)).await;
        context.demand("POST", "brokers/coordinators", &json!(64)).await;
    }
}

async fn disturb(context: &Context, dice: &Dice, has_crashes: bool) {
    for _ in 0..dice.between(2..=6) {
        sleep(dice.millis(500..=5_000)).await;
        if !has_crashes || dice.percent(30) {
            move_queues(context, TURBULENT).await;
            continue;
        }
        let [node, other] = [(); 2].map(|()| Node::Broker(dice.index(context.plan.cluster.brokers)));
        let fault = dice.pick(&[
            Fault::Kill { nodes: vec![node], downtime: dice.millis(0..=5_000) },
            Fault::Restart { node },
            Fault::ResetConnections { node, with: other },
        ]);
        context.cluster.inject(&fault).await.expect("no storage is lost");
    }
}
