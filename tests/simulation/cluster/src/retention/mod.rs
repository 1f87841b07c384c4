//! Checks both directions of the rules of retention: what a reader needs is kept, and what nobody needs is freed in time.
//! A violated rule panics, which fails the run.
//!
//! Each part has its own topics, and states its rule. The checks read the metadata store, so they load no topic.

mod groups;
mod ledgers;
mod quotas;
mod readers;

use std::time::Duration;

use futures::future::{join, join_all, join5};
use serde_json::Value;

use crate::clients::Context;
use crate::clients::protocols::Protocol;
use crate::dice::Dice;
use crate::plan::{Fault, Node};
use crate::world::sleep;

const UNREAD_PERIOD: Duration = Duration::from_secs(7 * 60);
/// The time in which a ledger is deleted once nothing keeps it. It covers a restart, the readers' grace period, and two
/// visits to an unloaded topic.
const FREEING_TIME: Duration = Duration::from_secs(240);

/// Returns the number of checked ledgers and messages, as text.
pub(crate) async fn run(context: &Context, dice: &Dice) -> String {
    let setting =
        format!("brokers/configuration/unreadRetentionTimeInMinutes/{}", UNREAD_PERIOD.as_secs() / 60);
    context.demand("POST", &setting, &Value::Null).await;
    readers::set_up(context).await;
    let each_protocol = Protocol::ALL.map(|protocol| async move {
        let consumed = readers::free_consumed_messages(context, dice, protocol);
        let (consumed, abandoned) = join(consumed, readers::apply_retention(context, dice, protocol)).await;
        consumed + abandoned
    });
    let late_readers =
        [Protocol::Pulsar, Protocol::Kafka].map(|protocol| readers::keep_unread(context, dice, protocol));
    let checks = join5(
        join_all(each_protocol),
        join_all(late_readers),
        groups::hold_for_stopped_group(context, dice),
        groups::keep_for_group_without_commit(context, dice),
        quotas::hold_producers(context, dice),
    );
    let restart = async {
        sleep(dice.millis(30_000..=400_000)).await;
        let fault = Fault::Restart { node: Node::Broker(dice.index(context.plan.cluster.brokers)) };
        context.cluster.inject(&fault).await.expect("a restart checks no replicas");
    };
    let ((each_protocol, late_readers, stopped, uncommitted, held), ()) = join(checks, restart).await;
    let checked: usize =
        each_protocol.into_iter().chain(late_readers).chain([stopped, uncommitted, held]).sum();
    format!("messages={checked}")
}
