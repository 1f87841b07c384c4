//! Serves the classic members of a consumer group while the group migrates between the two protocols. No IO.
//!
//! The coordinator computes the assignments, so no classic member is the leader and none waits for the
//! others. A member's generation is its epoch. Heartbeat asks the member to rejoin when its assignment must
//! change. JoinGroup reports the partitions that the member owns and moves it one step towards its target.
//! SyncGroup returns its assignment.

use std::collections::HashMap;
use std::time::Duration;

use magnetar_proto_kafka::Code;

use super::assignors::SubscribedTopic;
use super::classic::{Join, JoinResponse, METADATA_BYTES_MAX, SyncRequest, SyncResponse, protocols_bytes};
use super::consumer::{Consumers, Member, Profile, Subscription};
use super::embedded::{self, ClassicSubscription, PROTOCOL_TYPE};
use super::headroom::Headroom;
use super::member::MemberIdentity;

impl Join {
    /// Returns the topics that the joining member subscribes to. The list is empty if the member is not a
    /// consumer.
    pub(crate) fn topic_names(&self) -> Vec<String> {
        self.subscription().map(|subscription| subscription.topics).unwrap_or_default()
    }

    fn subscription(&self) -> Option<ClassicSubscription> {
        let (_, metadata) = self.protocols.first().filter(|_| self.protocol_type == PROTOCOL_TYPE)?;
        ClassicSubscription::read(metadata)
    }
}

impl Member {
    fn supports(&self, protocol: &str) -> bool {
        self.profile.protocols.iter().any(|(name, _)| name == protocol)
    }
}

impl Consumers {
    pub(super) fn classic_join(
        &mut self,
        join: Join,
        headroom: Headroom,
        now: Duration,
    ) -> Result<JoinResponse, Code> {
        let ClassicSubscription { topics: names, owned } =
            join.subscription().ok_or(Code::InconsistentGroupProtocol)?;
        self.check_protocols(&join)?;
        let identity = join.identity;
        if identity.member.is_empty() && identity.instance.is_none() && join.takes_id_first {
            return Err(Code::MemberIdRequired);
        }
        if !identity.member.is_empty() {
            match self.classic_member(&identity) {
                // Member ids are not reserved here, so a new member's id is unknown too and is accepted. A
                // member that was removed must first drop its partitions.
                Err(Code::UnknownMemberId)
                    if !self.members.contains_key(&identity.member)
                        && identity.instance.is_none()
                        && owned.names().next().is_none() => {}
                checked => _ = checked?,
            }
        }
        let id = if identity.member.is_empty() { join.fresh_id } else { identity.member };
        let protocol = join.protocols[0].0.clone();
        let profile = Profile {
            instance: self.members.get(&id).map_or(identity.instance, |known| known.profile.instance.clone()),
            client_id: join.client_id,
            host: join.host,
            session: join.session,
            rebalance: join.rebalance,
            assignor: None,
            rack: None,
            subscription: Subscription { names, pattern: String::new() },
            // The resolved topics are missing if the group was still a classic one when the request arrived.
            // The client retries.
            topics: join.topics.ok_or(Code::CoordinatorLoadInProgress)?,
            protocols: join.protocols,
        };
        profile.check_size()?;
        self.check_growth(&id, &profile, headroom)?;
        let is_new = self.admit(&id, &profile.instance)?;
        let known = self.members[&id].profile.topics.iter().chain(&profile.topics);
        let ids: HashMap<&str, u128> = known.map(|topic| (&*topic.name, topic.id)).collect();
        let owned = owned.by_id(|name| ids.get(name).copied());
        self.update(&id, profile, is_new);
        self.reconcile_idle(&id, &owned, now);
        let member = self.members.get_mut(&id).expect("the member was admitted above");
        member.expires = now + join.session;
        member.due = Some(now + join.rebalance);
        Ok(JoinResponse { generation: member.epoch, member_id: id, protocol, ..JoinResponse::default() })
    }

    /// Checks that the classic members could still form a classic group after this join: they need a common
    /// protocol, and their metadata must fit the size limit.
    fn check_protocols(&self, join: &Join) -> Result<(), Code> {
        let identity = &join.identity;
        let is_other = |(id, member): &(&String, &Member)| {
            member.is_classic()
                && **id != identity.member
                && (identity.instance.is_none() || member.profile.instance != identity.instance)
        };
        let others = || self.members.iter().filter(is_other).map(|(_, member)| member);
        if !join.protocols.iter().any(|(name, _)| others().all(|member| member.supports(name))) {
            return Err(Code::InconsistentGroupProtocol);
        }
        let bytes: usize = others().map(|member| protocols_bytes(&member.profile.protocols)).sum();
        if bytes + protocols_bytes(&join.protocols) > METADATA_BYTES_MAX {
            return Err(Code::GroupMaxSizeReached);
        }
        Ok(())
    }

    pub(super) fn classic_sync(&mut self, sync: SyncRequest, now: Duration) -> Result<SyncResponse, Code> {
        let member = self.renew_session(&sync.identity, now)?;
        let protocol = sync.protocol.unwrap_or_else(|| member.profile.protocols[0].0.clone());
        if !member.supports(&protocol) || sync.protocol_type.is_some_and(|name| name != PROTOCOL_TYPE) {
            return Err(Code::InconsistentGroupProtocol);
        }
        member.due = (!member.revoked.is_empty()).then(|| now + member.profile.rebalance);
        let assignment = embedded::write_assignment(&member.assigned, &member.profile.topics);
        Ok(SyncResponse { protocol_type: PROTOCOL_TYPE.into(), protocol, assignment })
    }

    /// Handles a classic member's Heartbeat. Returns the topic names that the member subscribes to, for
    /// [`Self::refresh_topics`].
    pub(super) fn classic_heartbeat(
        &mut self,
        identity: &MemberIdentity,
        now: Duration,
    ) -> Result<Vec<String>, Code> {
        self.renew_session(identity, now)?;
        let member = &self.members[&identity.member];
        // A rejoin interrupts an eager member, so the member is asked to rejoin only when all its new
        // partitions are free.
        let can_gain = member.assigned.len() < member.target.len()
            && member.target.difference(&member.assigned).all(|partition| self.is_free(partition));
        if member.epoch == self.epoch && member.revoked.is_empty() && !can_gain {
            return Ok(member.profile.subscription.names.clone());
        }
        let member = self.members.get_mut(&identity.member).expect("`renew_session` has found the member");
        member.due.get_or_insert(now + member.profile.rebalance);
        Err(Code::RebalanceInProgress)
    }

    /// Updates the topics that a classic member's subscription resolves to. The group has no leader that
    /// would notice new topics and partitions.
    pub(super) fn refresh_topics(
        &mut self,
        id: &str,
        names: &[String],
        topics: Vec<SubscribedTopic>,
        headroom: Headroom,
    ) {
        let Some(known) = self.members.get(id).map(|member| &member.profile) else { return };
        if known.subscription.names == names && known.topics != topics {
            let profile = Profile { topics, ..known.clone() };
            if profile.check_size().is_ok() && self.check_growth(id, &profile, headroom).is_ok() {
                self.update(id, profile, false);
            }
        }
    }

    fn classic_member(&self, identity: &MemberIdentity) -> Result<&Member, Code> {
        Some(self.member(identity)?).filter(|member| member.is_classic()).ok_or(Code::UnknownMemberId)
    }

    fn renew_session(&mut self, identity: &MemberIdentity, now: Duration) -> Result<&mut Member, Code> {
        self.classic_member(identity)?;
        let member = self.members.get_mut(&identity.member).expect("`classic_member` has found the member");
        if identity.generation == member.epoch {
            member.expires = now + member.profile.session;
            Ok(member)
        } else if identity.generation == member.former_epoch {
            // The request was sent before the member's own join completed. ILLEGAL_GENERATION would make the
            // member drop its partitions without a commit.
            Err(Code::RebalanceInProgress)
        } else {
            Err(Code::IllegalGeneration)
        }
    }
}
