//! Holds the members of share groups (KIP-932). No IO.
//!
//! Every member gets all partitions of its topics, and the topics' owners share out the records. No member depends on another,
//! so members are not stored: they join again when their coordinator has moved.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_broker_topic::accounts::{Account, Charge, Purpose};
use magnetar_proto_kafka::Code;

use super::GroupName;
use super::assignors::SubscribedTopic;
use super::consumer::{JOIN_EPOCH, PARTITIONS_MAX, SESSION_TIMEOUT};
use super::member::MEMBERS_MAX;

/// The memory of a member or of a name, besides its texts.
const ITEM_BYTES: usize = 256;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ShareMember {
    pub(crate) client_id: String,
    pub(crate) host: String,
    /// The names that the member subscribes to, and those of the topics that exist.
    pub(crate) names: Vec<String>,
    pub(crate) topics: Vec<SubscribedTopic>,
}

pub(crate) struct ShareHeartbeat {
    pub(crate) id: String,
    pub(crate) epoch: i32,
    pub(crate) member: ShareMember,
}

struct Joined {
    member: ShareMember,
    epoch: i32,
    expires: Duration,
    _charge: Charge,
}

#[derive(Default)]
pub(super) struct ShareMembers(BTreeMap<GroupName, BTreeMap<String, Joined>>);

impl ShareMembers {
    /// Returns the member's epoch, which rises when its topics change.
    pub(super) fn heartbeat(
        &mut self,
        name: &GroupName,
        ShareHeartbeat { id, epoch, member }: ShareHeartbeat,
        account: &Account,
        now: Duration,
    ) -> Result<i32, Code> {
        if let Some(members) = self.0.get_mut(name) {
            members.retain(|known, joined| now < joined.expires && (epoch >= JOIN_EPOCH || *known != id));
        }
        if epoch < JOIN_EPOCH {
            return Ok(epoch);
        }
        let others = self.0.get(name).map_or(0, BTreeMap::len);
        let next_epoch = match self.0.get_mut(name).and_then(|members| members.get_mut(&id)) {
            // The member may have missed responses, so an earlier epoch is accepted.
            Some(known) if epoch > known.epoch => return Err(Code::FencedMemberEpoch),
            Some(known) if known.member == member => {
                known.expires = now + SESSION_TIMEOUT;
                return Ok(known.epoch);
            }
            Some(known) => known.epoch.saturating_add(1),
            None if epoch != JOIN_EPOCH => return Err(Code::UnknownMemberId),
            None if others >= MEMBERS_MAX => return Err(Code::GroupMaxSizeReached),
            None => 1,
        };
        if member.topics.iter().map(|topic| topic.partitions.unsigned_abs() as usize).sum::<usize>()
            > PARTITIONS_MAX
        {
            return Err(Code::GroupMaxSizeReached);
        }
        let texts = member.names.iter().chain([&id, &member.client_id, &name.local]);
        let bytes = texts.map(|text| ITEM_BYTES + 2 * text.len()).sum();
        let charge = account.try_charge(Purpose::Groups, bytes).map_err(|_| Code::GroupMaxSizeReached)?;
        let joined = Joined { member, epoch: next_epoch, expires: now + SESSION_TIMEOUT, _charge: charge };
        self.0.entry(name.clone()).or_default().insert(id, joined);
        Ok(next_epoch)
    }

    /// Returns each live member, or just the one with the id `only`.
    pub(super) fn list(&self, name: &GroupName, only: Option<&str>, now: Duration) -> Vec<ShareHeartbeat> {
        let members = self.0.get(name).into_iter().flatten();
        let live = members.filter(|(id, joined)| now < joined.expires && only.is_none_or(|only| only == *id));
        live.map(|(id, joined)| ShareHeartbeat {
            id: id.clone(),
            epoch: joined.epoch,
            member: joined.member.clone(),
        })
        .collect()
    }

    /// Removes the expired members, and the groups that are left empty or that `is_deleted` selects.
    pub(super) fn sweep(&mut self, now: Duration, is_deleted: impl Fn(&GroupName) -> bool) {
        self.0.retain(|name, members| {
            members.retain(|_, joined| now < joined.expires);
            !members.is_empty() && !is_deleted(name)
        });
    }
}
