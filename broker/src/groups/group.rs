//! One group: its members by either protocol, and its offsets. No IO.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use magnetar_common::topic_name::TopicName;
use magnetar_proto::kafka::Code;

use super::assignors::{Partitions, Subscribed};
use super::classic::{Classic, State};
use super::consumer::{Consumers, Subscription};
use super::outbox::Outbox;
use super::{GroupName, records};

pub(super) const MEMBERS_MAX: usize = 1_000;

/// An offset goes when both its commit and the group's last member are so long ago, as in Kafka.
pub(super) const OFFSETS_KEPT_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// A member, as its requests name it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Who {
    pub(crate) member: String,
    pub(crate) instance: Option<String>,
    /// Negative: a client that is no member.
    pub(crate) generation: i32,
}

/// A topic, partitioned or not, and a number.
pub(crate) type Partition = (TopicName, i32);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Committed {
    pub(crate) offset: i64,
    pub(crate) leader_epoch: i32,
    pub(crate) metadata: String,
    pub(crate) at_ms: u64,
    /// It means nothing in a later topic of the same name.
    pub(crate) topic_id: u128,
}

#[derive(Clone, Debug)]
pub(crate) struct Description {
    pub(crate) state: &'static str,
    /// Its members speak the classic protocol, or did last.
    pub(crate) is_classic: bool,
    pub(crate) protocol_type: String,
    /// How partitions are assigned.
    pub(crate) protocol: String,
    pub(crate) epoch: i32,
    pub(crate) members: Vec<MemberDescription>,
}

/// With the fields of both protocols.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberDescription {
    pub(crate) id: String,
    pub(crate) instance: Option<String>,
    pub(crate) client_id: String,
    pub(crate) host: String,
    pub(crate) metadata: Bytes,
    pub(crate) assignment: Bytes,
    pub(crate) epoch: i32,
    pub(crate) subscription: Subscription,
    pub(crate) topics: Vec<Subscribed>,
    pub(crate) assigned: Partitions,
    pub(crate) target: Partitions,
}

/// At most one of the protocols has members.
#[derive(Default)]
pub(super) struct Group {
    pub(super) classic: Classic,
    /// `Some` from the first member of that protocol until the next one of the other.
    pub(super) consumers: Option<Consumers>,
    offsets: BTreeMap<Partition, Committed>,
    offsets_bytes: usize,
    /// When it was created or its last member left, in ms since 1970. `None`: it has members.
    pub(super) empty_since_ms: Option<u64>,
    /// What is counted for it against its namespace.
    pub(super) charged_bytes: usize,
}

fn cost((topic, _): &Partition, committed: &Committed) -> usize {
    2 * size_of::<(Partition, Committed)>() + topic.as_str().len() + committed.metadata.len()
}

impl Group {
    pub(super) fn empty_since(unix_ms: u64) -> Self {
        Group { empty_since_ms: Some(unix_ms), ..Group::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.classic.members.is_empty() && self.consumers.as_ref().is_none_or(Consumers::is_empty)
    }

    pub(super) fn offsets(&self) -> &BTreeMap<Partition, Committed> {
        &self.offsets
    }

    /// In memory only.
    pub(super) fn set_offset(&mut self, partition: Partition, committed: Option<Committed>) {
        self.offsets_bytes -= self.offsets.remove(&partition).map_or(0, |before| cost(&partition, &before));
        if let Some(committed) = committed {
            self.offsets_bytes += cost(&partition, &committed);
            self.offsets.insert(partition, committed);
        }
    }

    pub(super) fn store_offset(
        &mut self,
        name: &GroupName,
        partition: Partition,
        committed: Option<Committed>,
        out: &mut Outbox,
    ) {
        out.records
            .push((records::offset_key(name, &partition), committed.as_ref().map(records::offset_value)));
        self.set_offset(partition, committed);
    }

    /// Who is no member may commit only while there is none.
    pub(super) fn check_commit(&mut self, who: &Who, now: Duration) -> Result<(), Code> {
        match &self.consumers {
            _ if who.generation < 0 && self.is_empty() => Ok(()),
            Some(consumers) => consumers.check_commit(who),
            None => {
                self.classic.hear(who, now)?;
                if self.classic.state == State::Completing { Err(Code::RebalanceInProgress) } else { Ok(()) }
            }
        }
    }

    /// The topics that members read, as they spell them. `None`: it cannot be told.
    pub(super) fn topics(&self) -> Option<Vec<String>> {
        self.consumers.as_ref().map(Consumers::topics).or_else(|| self.classic.topics())
    }

    pub(super) fn deadline(&self, now: Duration) -> Option<Duration> {
        self.consumers.iter().filter_map(Consumers::deadline).chain(self.classic.deadline(now)).min()
    }

    pub(super) fn on_timer(&mut self, out: &mut Outbox) {
        self.classic.on_timer(out);
        self.consumers.iter_mut().for_each(|consumers| consumers.on_timer(out.now));
    }

    /// After each event: stores the members if they have come to rest, and whether there are any.
    pub(super) fn settle(&mut self, name: &GroupName, out: &mut Outbox) {
        let has_turned = self.is_empty() != self.empty_since_ms.is_some();
        if has_turned {
            self.empty_since_ms = self.is_empty().then_some(out.now_ms);
        }
        if std::mem::take(&mut self.classic.is_changed) || (has_turned && self.consumers.is_some()) {
            out.records.push((records::group_key(name), Some(records::group_value(self))));
        }
    }

    /// Deletes the offsets that are too old.
    pub(super) fn expire(&mut self, name: &GroupName, out: &mut Outbox) {
        let Some(since_ms) = self.empty_since_ms else { return };
        let now_ms = out.now_ms;
        self.delete_offsets(
            name,
            |_, committed| since_ms.max(committed.at_ms) + OFFSETS_KEPT_MS <= now_ms,
            out,
        );
    }

    pub(super) fn delete_offsets(
        &mut self,
        name: &GroupName,
        is_selected: impl Fn(&Partition, &Committed) -> bool,
        out: &mut Outbox,
    ) {
        let selected = self.offsets.iter().filter(|(partition, committed)| is_selected(partition, committed));
        for partition in Vec::from_iter(selected.map(|(partition, _)| partition.clone())) {
            self.store_offset(name, partition, None, out);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Group>()
            + self.offsets_bytes
            + self.classic.bytes()
            + self.consumers.as_ref().map_or(0, Consumers::bytes)
    }

    pub(super) fn describe(&self) -> Description {
        let classic = &self.classic;
        let protocol_type = classic.protocol_type.clone();
        match &self.consumers {
            Some(consumers) => {
                let (state, assignor, members) = consumers.describe();
                Description {
                    state,
                    is_classic: false,
                    protocol_type,
                    protocol: assignor.into(),
                    epoch: consumers.epoch,
                    members,
                }
            }
            None => Description {
                state: classic.state_name(),
                is_classic: true,
                protocol_type,
                protocol: if classic.state == State::Stable {
                    classic.protocol.clone()
                } else {
                    String::new()
                },
                epoch: classic.generation,
                members: classic.describe(),
            },
        }
    }
}
