//! Checks that a reader keeps its place while its topic is idle, grows or moves. A violated rule panics, which fails the run.
//!
//! Each part has its own topics, and states its rule.

mod changes;
mod inactivity;

use futures::future::{join, join4};

use crate::clients::Context;
use crate::dice::Dice;

/// Returns the number of delivered messages, as text.
pub(crate) async fn run(context: &Context, dice: &Dice) -> String {
    changes::set_up(context).await;
    let (grown, moved) =
        join(changes::grow(context, dice), changes::move_with_slow_bookies(context, dice)).await;
    inactivity::set_up(context, dice).await;
    let (backlogs, caught_up, renewed, ()) = join4(
        inactivity::keep_backlogs(context, dice),
        inactivity::keep_subscription_of_partition(context, dice),
        inactivity::keep_busy_share_group(context, dice),
        inactivity::delete_abandoned_topic(context),
    )
    .await;
    format!("messages={}", grown + moved + backlogs + caught_up + renewed)
}
