//! The choices that the transactional clients of both protocols make.

use std::time::Duration;

use super::Context;
use crate::dice::Dice;
use crate::plan::TransactionPlan;
use crate::world::sleep;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Commit,
    Abort,
    /// The client leaves the transaction to its timeout.
    Abandon,
}

impl TransactionPlan {
    pub(super) fn ending(self, context: &Context, dice: &Dice) -> Ending {
        match () {
            () if !context.is_turbulent() => Ending::Commit,
            () if dice.percent(self.abandon_percent) => Ending::Abandon,
            () if dice.percent(self.abort_percent) => Ending::Abort,
            () => Ending::Commit,
        }
    }
}

/// Waits between two steps of a transaction, so that faults and operations find it open.
pub(super) async fn dawdle(context: &Context, dice: &Dice) {
    if context.is_turbulent() && dice.percent(60) {
        sleep(dice.millis(0..=context.plan.duration.as_millis() as u64 / 20)).await;
    } else {
        sleep(Duration::from_millis(1)).await;
    }
}
