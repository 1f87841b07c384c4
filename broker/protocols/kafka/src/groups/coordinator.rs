//! Defines the requests that a group coordinator serves. Each request runs on the [`Table`] of its shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::coordinator::{self, Unavailable};
use magnetar_broker_topic::transactions::{Decision, TransactionId};
use magnetar_broker_topic::{GroupOffset, RateQuota};
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::Code;
use tokio::sync::OwnedMutexGuard;

use super::assignors::SubscribedTopic;
use super::classic::{Join, JoinResponse, SyncRequest, SyncResponse};
use super::consumer::{ConsumerHeartbeat, ConsumerHeartbeatResponse, JOIN_EPOCH, Member, Subscription};
use super::group::{CommittedOffset, Description, Partition};
use super::member::MemberIdentity;
use super::outbox::Reply;
use super::purge::{LastPurge, Purge};
use super::sharing::ShareHeartbeat;
use super::table::Table;
use super::usage::UsageByTopic;
use super::{GroupName, JoinedTransaction, STATE_TOPIC, migration};

/// The group state that a handler needs to resolve topic names before it submits a ConsumerGroupHeartbeat.
#[derive(Default)]
pub(crate) struct HeartbeatContext {
    /// The member's last subscription. A heartbeat omits the parts that have not changed.
    pub(crate) subscription: Subscription,
    /// The member's last client id and host.
    pub(crate) client: (String, String),
    pub(crate) rack: Option<String>,
    /// The ids of the topics whose leaders' racks the group knows, in ascending order.
    pub(crate) fresh_racks: Vec<u128>,
    /// The topics of the current members, if the heartbeat joins a classic group.
    pub(crate) classic_topics: BTreeSet<String>,
}

/// Proof that a request is within its topics' limits on subscriptions and consumers. If groups had to be
/// counted, the admission holds a lock that delays the counting for the namespace's other requests until this
/// request has run.
#[derive(Default)]
pub(crate) struct Admission {
    pub(crate) _lock: Option<OwnedMutexGuard<()>>,
}

/// A commit that was not stored, because it is the group's first commit on some topics and their limits have
/// not been checked yet.
pub(crate) struct FirstCommit {
    pub(crate) topics: BTreeSet<TopicName>,
    pub(crate) offsets: Vec<(Partition, CommittedOffset)>,
}

/// The coordinators that run in this broker.
pub(crate) struct Coordinators(coordinator::Coordinators<Table>);

impl Default for Coordinators {
    fn default() -> Self {
        Coordinators(coordinator::Coordinators::new(STATE_TOPIC))
    }
}

impl Coordinators {
    /// Returns the coordinator of a shard that this broker serves.
    pub(crate) async fn get(&self, node: &Arc<Node>, shard: u32) -> Result<Coordinator, Code> {
        self.0.get(node, shard).await.map(Coordinator::new).map_err(code)
    }

    /// Returns the coordinator for requests about these groups. Fails unless they belong to one shard of this broker.
    pub(crate) async fn get_for(&self, node: &Arc<Node>, groups: Vec<String>) -> Result<Coordinator, Code> {
        self.0.get_for(node, groups).await.map(Coordinator::new).map_err(code)
    }

    /// Returns the shard of the group with this full name.
    pub(crate) async fn locate(&self, node: &Arc<Node>, group: &str) -> Result<u32, Code> {
        self.0.locate(node, group).await.map_err(code)
    }

    pub(crate) fn expire_location(&self, group: &GroupName) {
        self.0.expire_location(&group.to_string());
    }

    pub(crate) async fn serves(&self, node: &Arc<Node>, shard: u32, group: String) -> Result<bool, Code> {
        self.0.serves(node, shard, group).await.map_err(code)
    }

    pub(crate) fn running(&self) -> Vec<Coordinator> {
        self.0.running().into_iter().map(Coordinator::new).collect()
    }

    /// Starts each coordinator when this broker acquires its bundle, so that sessions and offsets expire even
    /// if no request arrives.
    pub(crate) async fn keep_running(&self, node: &Arc<Node>, stop: &Signal) {
        self.0.keep_running(node, stop).await;
    }
}

fn code(reason: Unavailable) -> Code {
    match reason {
        Unavailable::NotCoordinator => Code::NotCoordinator,
        Unavailable::Loading | Unavailable::Throttled => Code::CoordinatorLoadInProgress,
        Unavailable::NotLocated => Code::CoordinatorNotAvailable,
    }
}

/// A handle to a coordinator. Each request obtains its own handle, and is validated after that. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Coordinator {
    shard: coordinator::Coordinator<Table>,
    /// The coordinator's latest purge at the time this handle was obtained.
    seen: LastPurge,
}

impl Coordinator {
    fn new(shard: coordinator::Coordinator<Table>) -> Self {
        let seen = *shard.shared().lock();
        Coordinator { shard, seen }
    }

    /// Returns a handle whose writes count against the tenant's publish rate limit in `quota`.
    pub(crate) fn charged_to(self, quota: RateQuota) -> Self {
        Coordinator { shard: self.shard.charged_to(quota), ..self }
    }

    /// Waits until the tenant's publish rate limit allows a write. Commits, joins and member updates call
    /// this first; every other write results from one of those.
    pub(crate) async fn throttle(&self) -> Result<(), Code> {
        self.shard.throttle().await.map_err(code)
    }

    /// Returns the time of the latest purge. Metadata that was read up to this time must not validate a
    /// request, because its topic or namespace may have been purged since.
    pub(crate) fn purged_at(&self) -> Duration {
        self.seen.at
    }

    /// Removes the groups and offsets of a deleted namespace or topic. Returns when the removal is durable.
    /// Idempotent.
    pub(crate) async fn purge(&self, purge: Purge) -> Result<(), Code> {
        self.shard.call(move |table| table.purge(purge)).await.map_err(code)
    }

    async fn ask<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Table, Reply<T>) + Send + 'static,
    ) -> Result<T, Code> {
        self.shard.ask(request).await.map_err(code)?
    }

    async fn call<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Table) -> Result<T, Code> + Send + 'static,
    ) -> Result<T, Code> {
        self.shard.call(request).await.map_err(code)?
    }

    /// Handles a JoinGroup. In a classic group, waits until the other members have joined.
    pub(crate) async fn join(
        &self,
        name: GroupName,
        join: Join,
        admission: Admission,
    ) -> Result<JoinResponse, Code> {
        let seen = self.seen.count;
        self.ask(move |table, reply| {
            match table.purges.check(seen, &name, [].iter()) {
                Ok(()) => table.join(&name, join, reply),
                Err(code) => table.out.answer(reply, Err(code)),
            }
            drop(admission);
        })
        .await
    }

    /// Handles a SyncGroup. In a classic group, waits until the leader has sent the assignments.
    pub(crate) async fn sync(&self, name: GroupName, sync: SyncRequest) -> Result<SyncResponse, Code> {
        self.ask(move |table, reply| table.sync(&name, sync, reply)).await
    }

    /// Returns true if the group uses the consumer protocol and has members. A classic join then needs [`Join::topics`].
    pub(crate) async fn has_consumers(&self, name: GroupName) -> Result<bool, Code> {
        self.call(move |table| {
            Ok(table.groups.get_mut(&name).is_some_and(|group| group.active_consumers().is_some()))
        })
        .await
    }

    /// Updates a classic member's topics. `topics` are the resolved `names` that [`Self::heartbeat`]
    /// returned, ordered by id.
    pub(crate) async fn refresh_topics(
        &self,
        name: GroupName,
        member: String,
        names: Vec<String>,
        topics: Vec<SubscribedTopic>,
    ) -> Result<(), Code> {
        self.call(move |table| {
            table.refresh_topics(&name, &member, &names, topics);
            Ok(())
        })
        .await
    }

    /// Handles a classic Heartbeat. If the group uses the consumer protocol, returns the topic names that the
    /// member subscribes to.
    pub(crate) async fn heartbeat(
        &self,
        name: GroupName,
        identity: MemberIdentity,
    ) -> Result<Option<Vec<String>>, Code> {
        self.call(move |table| table.heartbeat(&name, &identity)).await
    }

    pub(crate) async fn leave(
        &self,
        name: GroupName,
        members: Vec<MemberIdentity>,
    ) -> Result<Vec<Result<(), Code>>, Code> {
        self.call(move |table| Ok(members.into_iter().map(|identity| table.leave(&name, identity)).collect()))
            .await
    }

    pub(crate) async fn heartbeat_context(
        &self,
        name: GroupName,
        identity: MemberIdentity,
    ) -> Result<HeartbeatContext, Code> {
        self.call(move |table| {
            let mut context = HeartbeatContext::default();
            let Some(group) = table.groups.get(&name) else { return Ok(context) };
            match &group.consumers {
                Some(consumers) => {
                    if let Some(Member { profile, .. }) = consumers.members.get(&identity.member) {
                        context.subscription = profile.subscription.clone();
                        context.client = (profile.client_id.clone(), profile.host.clone());
                        context.rack.clone_from(&profile.rack);
                    }
                    context.fresh_racks = consumers.leader_racks.fresh(table.out.now);
                }
                None if identity.generation == JOIN_EPOCH => {
                    context.classic_topics = migration::topic_names(&group.classic)
                }
                None => {}
            }
            Ok(context)
        })
        .await
    }

    pub(crate) async fn consumer_heartbeat(
        &self,
        name: GroupName,
        heartbeat: ConsumerHeartbeat,
        admission: Admission,
    ) -> Result<ConsumerHeartbeatResponse, Code> {
        let seen = self.seen.count;
        self.call(move |table| {
            let _admission = admission;
            table.purges.check(seen, &name, [].iter())?;
            table.consumer_heartbeat(&name, heartbeat)
        })
        .await
    }

    pub(crate) async fn share_heartbeat(
        &self,
        name: GroupName,
        heartbeat: ShareHeartbeat,
    ) -> Result<i32, Code> {
        let seen = self.seen.count;
        self.call(move |table| {
            table.purges.check(seen, &name, [].iter())?;
            table.share_heartbeat(&name, heartbeat)
        })
        .await
    }

    /// Returns the members of a share group, or just the one with the id `only`. Fails for a consumer group.
    pub(crate) async fn share_members(
        &self,
        name: GroupName,
        only: Option<String>,
    ) -> Result<Vec<ShareHeartbeat>, Code> {
        self.call(move |table| {
            if table.groups.contains_key(&name) {
                return Err(Code::GroupIdNotFound);
            }
            Ok(table.share_members.list(&name, only.as_deref(), table.out.now))
        })
        .await
    }

    /// Stores committed offsets, which stay pending if they are part of a transaction. Without an admission, a commit that includes a topic on which the group has
    /// no offsets is returned unstored. Most commits therefore skip the check of topic limits.
    pub(crate) async fn commit(
        &self,
        name: GroupName,
        identity: MemberIdentity,
        offsets: Vec<(Partition, CommittedOffset)>,
        transaction: Option<JoinedTransaction>,
        admission: Option<Admission>,
    ) -> Result<Option<FirstCommit>, Code> {
        let seen = self.seen.count;
        self.call(move |table| {
            let topics = offsets.iter().map(|((topic, _), _)| topic);
            table.purges.check(seen, &name, topics.clone())?;
            if admission.is_none() {
                let group = table.groups.get(&name);
                let is_new = |topic: &&TopicName| !group.is_some_and(|group| group.has_offset_on(topic));
                let topics = BTreeSet::from_iter(topics.filter(is_new).cloned());
                if !topics.is_empty() {
                    return Ok(Some(FirstCommit { topics, offsets }));
                }
            }
            match transaction {
                Some(transaction) => table.commit_pending(&name, &identity, offsets, transaction),
                None => table.commit(&name, &identity, offsets),
            }
            .map(|()| None)
        })
        .await
    }

    /// Stores offsets from a backup, except where the group has an offset already.
    pub(crate) async fn restore_offsets(
        &self,
        groups: Vec<(GroupName, Vec<(Partition, CommittedOffset)>)>,
    ) -> Result<(), Code> {
        self.call(move |table| {
            groups.into_iter().try_for_each(|(name, offsets)| table.restore_offsets(&name, offsets))
        })
        .await
    }

    /// Runs [`Table::follow_offsets`] for each group. Returns the groups that differ from the source afterwards.
    pub(crate) async fn follow_offsets(
        &self,
        groups: Vec<(GroupName, Vec<(Partition, CommittedOffset)>)>,
    ) -> Result<Vec<GroupName>, Code> {
        let seen = self.seen.count;
        self.call(move |table| {
            let mut different = Vec::new();
            for (name, offsets) in groups {
                table.purges.check(seen, &name, offsets.iter().map(|((topic, _), _)| topic))?;
                if table.follow_offsets(&name, offsets)? > 0 {
                    different.push(name);
                }
            }
            Ok(different)
        })
        .await
    }

    /// Returns the topics among `topics` that the member does not subscribe to yet.
    pub(crate) async fn new_topics(
        &self,
        name: GroupName,
        identity: MemberIdentity,
        topics: BTreeSet<TopicName>,
    ) -> Result<BTreeSet<TopicName>, Code> {
        self.call(move |table| {
            let known = table.groups.get(&name).map(|group| group.member_topics(&name, &identity));
            Ok(&topics - &known.unwrap_or_default())
        })
        .await
    }

    /// Returns the groups that read a topic with this id, each with its place in the topic or in its partition `only`.
    pub(crate) async fn readers(
        &self,
        topic: TopicName,
        topic_id: u128,
        only: Option<u32>,
    ) -> Result<Vec<GroupOffset>, Code> {
        self.call(move |table| {
            Ok(table
                .groups
                .iter()
                .filter_map(|(name, group)| group.place_in(name, &topic, topic_id, only))
                .collect())
        })
        .await
    }

    /// Counts the subscriptions and consumers that the group `only`, or else all groups of this coordinator,
    /// have on the topics.
    pub(crate) async fn usage(
        &self,
        only: Option<GroupName>,
        topics: BTreeSet<TopicName>,
    ) -> Result<UsageByTopic, Code> {
        self.call(move |table| {
            let groups = match &only {
                Some(name) => table.groups.range::<GroupName, _>(name..=name),
                None => table.groups.range::<GroupName, _>(..),
            };
            let mut total = UsageByTopic::new();
            for (name, group) in groups {
                group.count_usage(name, &topics, &mut total);
            }
            Ok(total)
        })
        .await
    }

    /// Returns a group's committed offsets, and the partitions for which an open transaction has a newer one. Both are
    /// empty if the group does not exist.
    pub(crate) async fn offsets(
        &self,
        name: GroupName,
    ) -> Result<(BTreeMap<Partition, CommittedOffset>, BTreeSet<Partition>), Code> {
        self.call(move |table| {
            let group = table.groups.get(&name);
            Ok(group
                .map(|group| (group.offsets().clone(), group.pending.partitions().cloned().collect()))
                .unwrap_or_default())
        })
        .await
    }

    /// Returns the transactions that have pending offsets in a group.
    pub(crate) async fn pending_transactions(&self, name: GroupName) -> Result<Vec<TransactionId>, Code> {
        self.call(move |table| {
            Ok(table.groups.get(&name).map(|group| group.pending.transactions()).unwrap_or_default())
        })
        .await
    }

    /// Durably applies the outcome of a transaction to a group's pending offsets. Idempotent.
    pub(crate) async fn end_transaction(&self, name: GroupName, decision: Decision) -> Result<(), Code> {
        self.shard.call(move |table| table.end_transaction(&name, decision)).await.map_err(code)
    }

    pub(crate) async fn delete_offsets(
        &self,
        name: GroupName,
        partitions: Vec<Partition>,
    ) -> Result<Vec<Code>, Code> {
        self.call(move |table| table.delete_offsets(&name, partitions)).await
    }

    pub(crate) async fn delete(&self, name: GroupName) -> Result<(), Code> {
        self.call(move |table| table.delete(&name)).await
    }

    pub(crate) async fn describe(&self, name: GroupName) -> Result<Description, Code> {
        self.call(move |table| Ok(table.groups.get(&name).ok_or(Code::GroupIdNotFound)?.describe())).await
    }

    /// Applies `map` to each group that `is_wanted` selects, and returns the results ordered by group name.
    pub(crate) async fn each<T: Send + 'static>(
        &self,
        is_wanted: impl Fn(&GroupName) -> bool + Send + 'static,
        map: impl Fn(&GroupName, Description, &BTreeMap<Partition, CommittedOffset>) -> T + Send + 'static,
    ) -> Result<Vec<T>, Code> {
        self.call(move |table| {
            let wanted = table.groups.iter().filter(|(name, _)| is_wanted(name));
            Ok(wanted.map(|(name, group)| map(name, group.describe(), group.offsets())).collect())
        })
        .await
    }
}
