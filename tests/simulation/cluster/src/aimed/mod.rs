//! Aims faults and requests at the rare moments in which a guard prevents a loss, which random faults seldom hit.
//!
//! Each case has a cluster of its own, and states its rule. A violated rule panics, which fails the run.

mod dead_letters;
mod jms;
mod old_views;
mod producers;
mod removals;
mod storage;

use std::time::Duration;

use magnetar_common::guards::Guard;
use serde_json::Value;

use crate::clients::Context;
use crate::clients::protocols::DEFAULT_NAMESPACE;
use crate::clients::route::{Route, Sender};
use crate::dice::Dice;
use crate::plan::{ClusterPlan, StorePlan, Thresholds};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Case {
    OldRetention,
    OldTtl,
    OldQuota,
    OldExpiry,
    OldRetentionOfGroup,
    OldBindings,
    FailingTarget,
    FullTarget,
    MissingTarget,
    TtlOfNamespace,
    NewTtlOfQueue,
    ReplacedTtlOfQueue,
    FailingShareGroup,
    SlowClock,
    ReusedId,
    PausedOwner,
    StoppedGroup,
    PlannedChange,
    UnrecordedUpload,
    LostObject,
    LostBackup,
    CutJournal,
    GreedyTenant,
    ResentMessage,
    BranchInDoubt,
    BlockedTarget,
    RolledBackLedger,
    UnconfirmedPublish,
}

impl Case {
    pub(crate) fn all() -> &'static [Case] {
        <Case as clap::ValueEnum>::value_variants()
    }

    pub(crate) fn of_seed(seed: u64) -> Case {
        Self::all()[(seed % Self::all().len() as u64) as usize]
    }

    /// Gives the cluster a second broker, and keeps everything else from disturbing the case.
    pub(crate) fn adapt(self, cluster: &mut ClusterPlan, seed: u64) {
        cluster.is_alone = false;
        cluster.brokers = 2;
        cluster.idle_topics = (self == Case::RolledBackLedger).then_some(crate::quiet::IDLE_TIME);
        cluster.thresholds = Thresholds::default();
        cluster.ledger_entries_max = 50_000;
        cluster.ledger_age_max = Duration::from_secs(3_600);
        cluster.latency = cluster.latency.min(Duration::from_millis(1));
        cluster.exclude_stalling_disks();
        let accepts_offloading = self != Case::LostBackup || (seed / Self::all().len() as u64) % 2 == 1;
        cluster.store = Some(StorePlan { accepts_offloading, ..StorePlan::default() });
        if matches!(self, Case::CutJournal | Case::GreedyTenant) {
            cluster.bookies = 1;
            cluster.quorums = [1, 1, 1];
            cluster.ledger_entries_max = 20;
        }
    }

    /// Returns the number of checked messages.
    pub(crate) async fn run(self, context: &Context, dice: &Dice) -> usize {
        match self {
            Case::OldRetention => old_views::raise_retention(context, dice).await,
            Case::OldTtl => old_views::remove_ttl(context, dice).await,
            Case::OldQuota => old_views::remove_quota(context, dice).await,
            Case::OldExpiry => old_views::remove_expiry(context, dice).await,
            Case::OldRetentionOfGroup => old_views::raise_retention_of_group(context, dice).await,
            Case::OldBindings => old_views::add_binding(context, dice).await,
            Case::FailingTarget => dead_letters::fail_target(context, dice).await,
            Case::FullTarget => dead_letters::fill_target(context, dice).await,
            Case::MissingTarget => dead_letters::declare_target_late(context, dice).await,
            Case::TtlOfNamespace => dead_letters::expire_by_namespace(context, dice).await,
            Case::NewTtlOfQueue => dead_letters::shorten_ttl(context, dice).await,
            Case::ReplacedTtlOfQueue => dead_letters::replace_ttl(context, dice).await,
            Case::FailingShareGroup => dead_letters::exhaust_share_group(context, dice).await,
            Case::SlowClock => producers::send_with_slow_clock(context, dice).await,
            Case::ReusedId => producers::reuse_ids(context, dice).await,
            Case::PausedOwner => producers::send_to_former_owner(context, dice).await,
            Case::StoppedGroup => removals::stop_group(context, dice).await,
            Case::PlannedChange => removals::compare_with_plans(context, dice).await,
            Case::UnrecordedUpload => storage::crash_during_claim(context, dice).await,
            Case::LostObject => storage::lose_object(context, dice).await,
            Case::LostBackup => storage::lose_backup(context, dice).await,
            Case::CutJournal => storage::cut_journal(context, dice).await,
            Case::GreedyTenant => storage::fill_disks(context, dice).await,
            Case::ResentMessage => jms::resend_after_crash(context, dice).await,
            Case::BranchInDoubt => jms::leave_branch_in_doubt(context, dice).await,
            Case::BlockedTarget => jms::block_scheduled_target(context, dice).await,
            Case::RolledBackLedger => storage::roll_back_ledger(context, dice).await,
            Case::UnconfirmedPublish => producers::crash_before_receipts(context, dice).await,
        }
    }
}

/// Returns the guards of all crates.
pub(crate) fn guards() -> Vec<Guard> {
    [
        magnetar_bookie::guards::ALL,
        magnetar_ledger::guards::ALL,
        magnetar_broker_log::guards::ALL,
        magnetar_broker_topic::dispatch::guards::ALL,
        magnetar_broker_topic::guards::ALL,
        magnetar_broker_cluster::guards::ALL,
        magnetar_broker_core::guards::ALL,
        magnetar_broker_queue::guards::ALL,
        magnetar_broker_backup::guards::ALL,
        &[crate::sizing::guards::BACKEND_STOPS_THE_NAMED_SERVER],
    ]
    .concat()
}

async fn send(route: &impl Route, dice: &Dice, numbers: std::ops::Range<u64>) {
    let mut sender = Sender::new(route, dice);
    for number in numbers {
        sender.send(number).await;
    }
}

/// Sets a policy of the default namespace, or removes it if its value is null.
async fn set_policy(context: &Context, policy: &str, value: Value) {
    let method = if value.is_null() { "DELETE" } else { "POST" };
    context.demand(method, &format!("namespaces/{DEFAULT_NAMESPACE}/{policy}"), &value).await;
}

async fn unload(context: &Context, topic: &str) {
    context.demand("PUT", &format!("persistent/{topic}/unload"), &Value::Null).await;
}

/// Returns the broker that has a topic in memory.
fn owner_of(context: &Context, topic: &str) -> usize {
    let has_topic = |topics: &Vec<String>| topics.iter().any(|name| name.ends_with(topic));
    context.cluster.loaded_topics().iter().position(has_topic).expect("the topic is loaded")
}
