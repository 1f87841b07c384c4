//! Implements the classic group protocol: all members join, the leader assigns the partitions, and each
//! member fetches its assignment. No IO.
//!
//! ```text
//! Empty ─join─> Preparing ─all have joined, or timeout─> Completing ─the leader syncs─> Stable
//!                   ^────────── a member joins, leaves or changes ──┴─────────────────────┘
//! ```

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Bytes;
use magnetar_proto_kafka::Code;

use super::assignors::SubscribedTopic;
use super::embedded::{self, PROTOCOL_TYPE};
use super::headroom::{Growth, Headroom};
use super::member::{MEMBERS_MAX, MemberDescription, MemberIdentity};
use super::outbox::{Outbox, Reply};

/// Time without a new member that an empty group waits before it completes its first rebalance. Members
/// usually start together.
pub(super) const INITIAL_REBALANCE_DELAY: Duration = Duration::from_millis(500);

/// Maximum size of the metadata of all members. With the leader's assignment it must fit one record.
pub(super) const METADATA_BYTES_MAX: usize = 2 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Empty,
    /// The group collects joins. It waits at least until `quiet_until` and at most until `until`.
    Preparing {
        until: Duration,
        quiet_until: Duration,
    },
    Completing,
    Stable,
}

pub(crate) struct Join {
    /// The identity of the joining member. Its generation is ignored.
    pub(crate) identity: MemberIdentity,
    /// The member id to assign if the request has none.
    pub(crate) fresh_id: String,
    /// Whether a new member first receives its id (MEMBER_ID_REQUIRED) and must join again. A client that
    /// gives up then leaves no member for the rebalance to wait for.
    pub(crate) takes_id_first: bool,
    /// Whether the client supports `skip_assignment`, which instructs a leader not to compute an assignment.
    pub(crate) can_skip_assignment: bool,
    pub(crate) client_id: String,
    pub(crate) host: String,
    pub(crate) session: Duration,
    pub(crate) rebalance: Duration,
    pub(crate) protocol_type: String,
    /// The member's protocols in order of preference, each with its metadata for the leader.
    pub(crate) protocols: Vec<(String, Bytes)>,
    /// The existing topics among [`Self::topic_names`], ordered by id. Only a group of the consumer protocol needs them.
    pub(crate) topics: Option<Vec<SubscribedTopic>>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct JoinResponse {
    pub(crate) member_id: String,
    pub(crate) generation: i32,
    pub(crate) protocol: String,
    pub(crate) leader: String,
    pub(crate) skips_assignment: bool,
    /// The id, instance id and metadata of every member. Empty unless the response goes to the leader.
    pub(crate) members: Vec<(String, Option<String>, Bytes)>,
}

pub(crate) struct SyncRequest {
    pub(crate) identity: MemberIdentity,
    pub(crate) protocol_type: Option<String>,
    pub(crate) protocol: Option<String>,
    /// The assignment of each member, by member id. Only the leader sends assignments.
    pub(crate) assignments: HashMap<String, Bytes>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SyncResponse {
    pub(crate) protocol_type: String,
    pub(crate) protocol: String,
    pub(crate) assignment: Bytes,
}

#[derive(Default)]
pub(super) struct Member {
    /// The instance id of a static member, which keeps its assignment across a restart.
    pub(super) instance: Option<String>,
    pub(super) client_id: String,
    pub(super) host: String,
    pub(super) session: Duration,
    pub(super) rebalance: Duration,
    pub(super) protocols: Vec<(String, Bytes)>,
    pub(super) assignment: Bytes,
    /// The time at which the session expires. Ignored while the member waits for a JoinGroup or SyncGroup
    /// response.
    pub(super) expires: Duration,
    /// The deadline by which the member must send SyncGroup.
    pub(super) sync_by: Option<Duration>,
    /// The member's epoch when the group was downgraded. It is the member's generation until the next rebalance completes.
    pub(super) consumer_epoch: Option<i32>,
    pub(super) joining: Option<Reply<JoinResponse>>,
    pub(super) syncing: Option<Reply<SyncResponse>>,
}

impl Member {
    pub(super) fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, metadata)| metadata)
    }

    fn deadline(&self) -> Option<Duration> {
        let is_waiting = self.joining.is_some() || self.syncing.is_some();
        (!is_waiting).then(|| self.sync_by.map_or(self.expires, |by| by.min(self.expires)))
    }

    fn reported_bytes(&self) -> usize {
        member_bytes(&self.client_id, &self.instance, &self.protocols)
    }

    pub(super) fn fail_pending_requests(&mut self, code: Code, out: &mut Outbox) {
        if let Some(reply) = self.joining.take() {
            out.answer(reply, Err(code));
        }
        if let Some(reply) = self.syncing.take() {
            out.answer(reply, Err(code));
        }
    }
}

#[derive(Default)]
pub(super) struct Classic {
    pub(super) state: State,
    pub(super) generation: i32,
    pub(super) protocol_type: String,
    /// The protocol that the members have selected. Empty until one is selected.
    pub(super) protocol: String,
    pub(super) leader: String,
    pub(super) members: BTreeMap<String, Member>,
    /// Member ids that were sent with MEMBER_ID_REQUIRED and have not joined yet, with their expiry times.
    pub(super) reserved: HashMap<String, Duration>,
    /// Whether the group has reached a stable or empty state that differs from its stored record.
    pub(super) is_changed: bool,
}

impl Classic {
    pub(super) fn join(&mut self, join: Join, reply: Reply<JoinResponse>, out: &mut Outbox) {
        let id = match self.admit(&join, out.now) {
            Ok(id) => id,
            Err(code) => return out.answer(reply, Err(code)),
        };
        let former_leader = self.leader.clone();
        let is_replaced = self.replace_instance(&join, &id, out);
        let is_new = !self.members.contains_key(&id);
        let member = self.members.entry(id.clone()).or_default();
        let is_changed = if is_replaced {
            !is_same_subscription(
                &join.protocol_type,
                member.metadata(&self.protocol),
                &join.protocols,
                &self.protocol,
            )
        } else {
            member.protocols != join.protocols
        };
        member.fail_pending_requests(Code::RebalanceInProgress, out);
        if is_new {
            member.instance = join.identity.instance;
        }
        member.client_id = join.client_id;
        member.host = join.host;
        member.protocols = join.protocols;
        member.session = join.session;
        member.rebalance = join.rebalance;
        member.expires = out.now + join.session;
        self.protocol_type = join.protocol_type;
        let is_settled = match self.state {
            _ if is_new || is_changed => false,
            // The leader may already have computed an assignment for the replaced member id, which requires a
            // new rebalance.
            State::Completing => !is_replaced,
            // A leader rejoins when the partitions have changed, so its join starts a rebalance.
            State::Stable => is_replaced || id != self.leader,
            State::Empty | State::Preparing { .. } => false,
        };
        if !is_settled {
            member.joining = Some(reply);
            self.prepare(out);
            if let State::Preparing { until, quiet_until } = &mut self.state
                && is_new
                && *quiet_until > out.now
            {
                *quiet_until = (out.now + INITIAL_REBALANCE_DELAY).min(*until);
            }
            return self.complete(out);
        }
        self.is_changed |= is_replaced;
        let mut joined = self.joined(&id);
        if is_replaced && id == self.leader {
            // The restarted leader must not compute a new assignment, because no member would fetch it.
            if join.can_skip_assignment {
                joined.skips_assignment = true
            } else {
                (joined.leader, joined.members) = (former_leader, Vec::new())
            }
        }
        out.answer(reply, Ok(joined));
    }

    /// Returns the member that a join updates or, if it is a static member, replaces.
    pub(super) fn rejoining(&self, identity: &MemberIdentity) -> Option<&Member> {
        self.members.get(self.holder(&identity.instance).unwrap_or(&identity.member))
    }

    pub(super) fn join_growth(&self, join: &Join) -> Growth {
        let known = self.rejoining(&join.identity);
        let instance = known.map_or(&join.identity.instance, |member| &member.instance);
        Growth::between(
            known.map(Member::reported_bytes),
            member_bytes(&join.client_id, instance, &join.protocols),
        )
    }

    fn assignment_growth(&self, assignments: &HashMap<String, Bytes>) -> Growth {
        let before = self.members.values().map(|member| member.assignment.len()).sum();
        let after = self.members.keys().filter_map(|id| assignments.get(id)).map(Bytes::len).sum();
        Growth::between(Some(before), after)
    }

    /// Validates a join, and returns the member id under which the member joins.
    fn admit(&mut self, join: &Join, now: Duration) -> Result<String, Code> {
        let identity = &join.identity;
        let is_itself = |id: &str, member: &Member| {
            id == identity.member || (identity.instance.is_some() && member.instance == identity.instance)
        };
        let others =
            || self.members.iter().filter(|(id, member)| !is_itself(id, member)).map(|(_, member)| member);
        let is_common = |(name, _): &(String, Bytes)| others().all(|member| member.metadata(name).is_some());
        let is_of_type = others().next().is_none() || join.protocol_type == self.protocol_type;
        if join.protocol_type.is_empty() || !is_of_type || !join.protocols.iter().any(is_common) {
            return Err(Code::InconsistentGroupProtocol);
        }
        let own_bytes = protocols_bytes(&join.protocols);
        if others().count().max(self.reserved.len()) >= MEMBERS_MAX
            || others().map(Member::reported_bytes).sum::<usize>() + own_bytes > METADATA_BYTES_MAX
        {
            return Err(Code::GroupMaxSizeReached);
        }
        if !identity.member.is_empty() {
            if self.reserved.remove(&identity.member).is_none() || self.holder(&identity.instance).is_some() {
                self.check_member(identity)?;
            }
            return Ok(identity.member.clone());
        }
        if join.takes_id_first && identity.instance.is_none() {
            self.reserved.insert(join.fresh_id.clone(), now + join.session);
            return Err(Code::MemberIdRequired);
        }
        Ok(join.fresh_id.clone())
    }

    /// Gives a restarted static member the place of its previous member id, which is fenced. Returns whether
    /// a member was replaced.
    fn replace_instance(&mut self, join: &Join, id: &str, out: &mut Outbox) -> bool {
        let former = self.holder(&join.identity.instance).filter(|former| *former != id).cloned();
        let Some((former, mut member)) = former.and_then(|former| self.members.remove_entry(&former)) else {
            return false;
        };
        member.fail_pending_requests(Code::FencedInstanceId, out);
        self.members.insert(id.into(), member);
        if self.leader == former {
            self.leader = id.into();
        }
        true
    }

    fn holder(&self, instance: &Option<String>) -> Option<&String> {
        instance.as_ref()?;
        self.members.iter().find(|(_, member)| member.instance == *instance).map(|(id, _)| id)
    }

    fn check_member(&self, identity: &MemberIdentity) -> Result<(), Code> {
        match self.holder(&identity.instance) {
            Some(id) if *id != identity.member => Err(Code::FencedInstanceId),
            None if identity.instance.is_some() || !self.members.contains_key(&identity.member) => {
                Err(Code::UnknownMemberId)
            }
            _ => Ok(()),
        }
    }

    /// Checks that the request comes from a member of the current generation, and renews that member's
    /// session.
    pub(super) fn renew_session(
        &mut self,
        identity: &MemberIdentity,
        now: Duration,
    ) -> Result<&mut Member, Code> {
        self.check_member(identity)?;
        let member = self
            .members
            .get_mut(&identity.member)
            .filter(|member| identity.generation == member.consumer_epoch.unwrap_or(self.generation));
        let member = member.ok_or(Code::IllegalGeneration)?;
        member.expires = now + member.session;
        Ok(member)
    }

    pub(super) fn heartbeat(&mut self, identity: &MemberIdentity, now: Duration) -> Result<(), Code> {
        self.renew_session(identity, now)?;
        match self.state {
            State::Preparing { .. } => Err(Code::RebalanceInProgress),
            _ => Ok(()),
        }
    }

    pub(super) fn sync(
        &mut self,
        mut sync: SyncRequest,
        headroom: Headroom,
        reply: Reply<SyncResponse>,
        out: &mut Outbox,
    ) {
        let differs = |sent: &Option<String>, known: &str| sent.as_ref().is_some_and(|sent| sent != known);
        let error = match self.state {
            State::Preparing { .. } => Some(Code::RebalanceInProgress),
            _ if differs(&sync.protocol_type, &self.protocol_type)
                || differs(&sync.protocol, &self.protocol) =>
            {
                Some(Code::InconsistentGroupProtocol)
            }
            State::Completing
                if sync.identity.member == self.leader
                    && !headroom.allows(self.assignment_growth(&sync.assignments)) =>
            {
                Some(Code::GroupMaxSizeReached)
            }
            _ => None,
        };
        match self.renew_session(&sync.identity, out.now).and_then(|member| error.map_or(Ok(member), Err)) {
            Ok(member) => {
                member.fail_pending_requests(Code::RebalanceInProgress, out);
                member.syncing = Some(reply);
                member.sync_by = None;
            }
            Err(code) => return out.answer(reply, Err(code)),
        }
        assert!(
            matches!(self.state, State::Completing | State::Stable),
            "a SyncGroup is accepted only after the join phase of its generation"
        );
        if self.state == State::Completing && sync.identity.member == self.leader {
            for (id, member) in &mut self.members {
                member.assignment = sync.assignments.remove(id).unwrap_or_default();
            }
            self.state = State::Stable;
            self.is_changed = true;
        }
        for member in self.members.values_mut().filter(|_| self.state == State::Stable) {
            if let Some(reply) = member.syncing.take() {
                member.expires = out.now + member.session;
                let protocol_type = self.protocol_type.clone();
                let protocol = self.protocol.clone();
                out.answer(
                    reply,
                    Ok(SyncResponse { protocol_type, protocol, assignment: member.assignment.clone() }),
                );
            }
        }
    }

    /// Removes a member. An admin client may identify a static member by its instance id alone.
    pub(super) fn leave(&mut self, mut identity: MemberIdentity, out: &mut Outbox) -> Result<(), Code> {
        if identity.member.is_empty() {
            identity.member = self.holder(&identity.instance).cloned().unwrap_or_default();
        }
        if self.reserved.remove(&identity.member).is_none() {
            self.check_member(&identity)?;
            self.remove(&identity.member, out);
        }
        self.complete(out);
        Ok(())
    }

    fn remove(&mut self, id: &str, out: &mut Outbox) {
        if let Some(mut member) = self.members.remove(id) {
            member.fail_pending_requests(Code::UnknownMemberId, out);
        }
        self.prepare(out);
    }

    pub(super) fn deadline(&self, now: Duration) -> Option<Duration> {
        let own = match self.state {
            State::Preparing { until, quiet_until } => {
                Some(if quiet_until > now { quiet_until } else { until })
            }
            _ => None,
        };
        self.members
            .values()
            .filter_map(Member::deadline)
            .chain(self.reserved.values().copied())
            .chain(own)
            .min()
    }

    pub(super) fn on_timer(&mut self, out: &mut Outbox) {
        self.reserved.retain(|_, until| *until > out.now);
        let silent =
            self.members.iter().filter(|(_, member)| member.deadline().is_some_and(|at| at <= out.now));
        for id in Vec::from_iter(silent.map(|(id, _)| id.clone())) {
            self.remove(&id, out);
        }
        self.complete(out);
    }

    fn rebalance_end(&self, now: Duration) -> Duration {
        now + self.members.values().map(|member| member.rebalance).max().unwrap_or_default()
    }

    /// Starts a rebalance, unless the group is already collecting joins.
    pub(super) fn prepare(&mut self, out: &mut Outbox) {
        let until = self.rebalance_end(out.now);
        self.state = match self.state {
            State::Preparing { .. } => return,
            State::Empty => {
                State::Preparing { until, quiet_until: (out.now + INITIAL_REBALANCE_DELAY).min(until) }
            }
            State::Completing | State::Stable => State::Preparing { until, quiet_until: out.now },
        };
        for member in self.members.values_mut() {
            member.sync_by = None;
            if let Some(reply) = member.syncing.take() {
                member.expires = out.now + member.session;
                out.answer(reply, Err(Code::RebalanceInProgress));
            }
        }
    }

    /// Ends the join phase and starts the next generation, if all members have joined or the rebalance has
    /// timed out.
    fn complete(&mut self, out: &mut Outbox) {
        let State::Preparing { until, quiet_until } = self.state else { return };
        let are_all_here =
            self.reserved.is_empty() && self.members.values().all(|member| member.joining.is_some());
        if out.now < until && !self.members.is_empty() && (out.now < quiet_until || !are_all_here) {
            return;
        }
        // Members that did not rejoin are removed, but a static member stays until its session expires.
        self.members.retain(|_, member| member.joining.is_some() || member.instance.is_some());
        let joined = Vec::from_iter(
            self.members.iter().filter(|(_, member)| member.joining.is_some()).map(|(id, _)| id.clone()),
        );
        if joined.is_empty() && !self.members.is_empty() {
            self.state = State::Preparing {
                until: self.rebalance_end(out.now).max(out.now + INITIAL_REBALANCE_DELAY),
                quiet_until,
            };
            return;
        }
        self.protocol = self.vote();
        self.generation = self.generation.wrapping_add(1).max(1);
        for member in self.members.values_mut() {
            member.consumer_epoch = None;
        }
        if !joined.contains(&self.leader) {
            self.leader = joined.first().cloned().unwrap_or_default();
        }
        self.state = if joined.is_empty() { State::Empty } else { State::Completing };
        assert!(
            self.state == State::Empty || self.members.contains_key(&self.leader),
            "the leader of a new generation is a member of the group"
        );
        self.is_changed |= joined.is_empty();
        let sync_by = self.rebalance_end(out.now);
        for id in joined {
            let answer = self.joined(&id);
            let member = self.members.get_mut(&id).expect("`joined` lists only current members");
            member.expires = out.now + member.session;
            member.sync_by = Some(sync_by);
            if let Some(reply) = member.joining.take() {
                out.answer(reply, Ok(answer));
            }
        }
        debug_assert!(
            self.members.values().all(|member| member.joining.is_none()),
            "no JoinGroup is carried over into the next generation"
        );
    }

    /// Selects the group's protocol. Each member votes for its first choice among the protocols that all
    /// members support.
    fn vote(&self) -> String {
        let Some(first) = self.members.values().next() else { return String::new() };
        let is_common = |name: &&String| self.members.values().all(|member| member.metadata(name).is_some());
        let mut votes = Vec::from_iter(
            first.protocols.iter().map(|(name, _)| name).filter(is_common).map(|name| (name, 0)),
        );
        for member in self.members.values() {
            let choice = member
                .protocols
                .iter()
                .find_map(|(name, _)| votes.iter().position(|(common, _)| *common == name));
            if let Some(choice) = choice {
                votes[choice].1 += 1;
            }
        }
        votes
            .into_iter()
            .rev()
            .max_by_key(|(_, votes)| *votes)
            .map(|(name, _)| name.clone())
            .unwrap_or_default()
    }

    fn joined(&self, id: &str) -> JoinResponse {
        let entry = |(id, member): (&String, &Member)| {
            (
                id.clone(),
                member.instance.clone(),
                member.metadata(&self.protocol).cloned().unwrap_or_default(),
            )
        };
        JoinResponse {
            member_id: id.into(),
            generation: self.generation,
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            skips_assignment: false,
            members: if id == self.leader { self.members.iter().map(entry).collect() } else { Vec::new() },
        }
    }

    /// Returns the topics that the members subscribe to, or `None` if the members are not consumers or their
    /// metadata cannot be decoded.
    pub(super) fn topics(&self) -> Option<Vec<String>> {
        let all = self.members.values().flat_map(|member| &member.protocols);
        let topics: Option<Vec<_>> =
            all.map(|(_, metadata)| subscribed(&self.protocol_type, metadata)).collect();
        Some(topics?.concat())
    }

    pub(super) fn bytes(&self) -> usize {
        self.members.values().map(|member| member.reported_bytes() + member.assignment.len()).sum::<usize>()
            + self.reserved.keys().map(|id| 64 + id.len()).sum::<usize>()
    }

    pub(super) fn state_name(&self) -> &'static str {
        match self.state {
            State::Empty => "Empty",
            State::Preparing { .. } => "PreparingRebalance",
            State::Completing => "CompletingRebalance",
            State::Stable => "Stable",
        }
    }

    /// Describes the members. Metadata and assignments are included only while the group is stable, because
    /// otherwise they may belong to different generations.
    pub(super) fn describe(&self) -> Vec<MemberDescription> {
        let settled = |bytes: Option<&Bytes>| {
            bytes.filter(|_| self.state == State::Stable).cloned().unwrap_or_default()
        };
        let describe = |(id, member): (&String, &Member)| MemberDescription {
            id: id.clone(),
            instance: member.instance.clone(),
            client_id: member.client_id.clone(),
            host: member.host.clone(),
            metadata: settled(member.metadata(&self.protocol)),
            assignment: settled(Some(&member.assignment)),
            ..Default::default()
        };
        self.members.iter().map(describe).collect()
    }
}

/// Returns the memory that a member uses, excluding its assignment.
fn member_bytes(client_id: &str, instance: &Option<String>, protocols: &[(String, Bytes)]) -> usize {
    let texts = client_id.len() + instance.as_ref().map_or(0, String::len);
    size_of::<Member>() + 2 * texts + protocols_bytes(protocols)
}

pub(super) fn protocols_bytes(protocols: &[(String, Bytes)]) -> usize {
    protocols.iter().map(|(name, metadata)| 64 + name.len() + metadata.len()).sum()
}

fn subscribed(protocol_type: &str, metadata: &Bytes) -> Option<Vec<String>> {
    embedded::subscribed_topics(metadata).filter(|_| protocol_type == PROTOCOL_TYPE)
}

/// Returns whether a member subscribes to the same topics as before. The rest of a consumer's metadata, such
/// as its owned partitions, is ignored because it changes with a restart.
fn is_same_subscription(
    protocol_type: &str,
    before: Option<&Bytes>,
    now: &[(String, Bytes)],
    protocol: &str,
) -> bool {
    let now = now.iter().find(|(name, _)| name == protocol).map(|(_, metadata)| metadata);
    before
        .zip(now)
        .is_some_and(|(before, now)| subscribed(protocol_type, before) == subscribed(protocol_type, now))
}
