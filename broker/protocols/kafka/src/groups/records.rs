//! Encodes and decodes the stored records of groups. Offset and group records extend Kafka's own formats,
//! with full names of groups and topics. No IO.
//!
//! ```text
//! offset   key    1 i16 | group | topic | partition i32
//!          value  3 i16 | offset i64 | leaderEpoch i32 | metadata | time i64 | topicId u128
//!                 [| expiry i64, if the commit has a retention time]
//! group    key    2 i16 | group
//!          value  3 i16 | protocolType | generation i32 | protocol | leader | emptySince i64 | classic members
//!                 [| groupEpoch i32, if the group uses the consumer protocol]
//! classic member  id | instance | clientId | host | rebalanceMs i32 | sessionMs i32 | metadata | assignment
//! member   key    1 i16 | group | MEMBER_TOPIC followed by the encoded member id | -1 i32
//!          value  the value of offset -1 | 0 i16 | instance | clientId | host | rebalanceMs i32 | sessionMs i32 | assignor
//!                 | names | pattern | topics | protocols | epoch i32 | formerEpoch i32 | target | assigned | revoked
//!                 [| rack, if the member has one]
//! pending  key    1000 i16 | group | coordinator u64 | number u64
//!          value  3 i16 | a list of: topic | partition i32 | the fields of an offset, without an expiry
//! ```
//!
//! A release before format version 1 stops at a key or a version that it does not know, but ignores bytes at the end of a
//! value. A member of a consumer group is therefore stored as an offset on a topic that no client can name.
//! That release keeps such an offset, or deletes it with its group. It writes the group's record without the
//! epoch, which marks the member records as outdated.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use magnetar_broker_topic::transactions::TransactionId;
use magnetar_common::topic_name::{NamespaceName, TopicName, decode, encode};
use magnetar_proto_kafka::primitives::{read_bytes, read_nullable_string};

use super::GroupName;
use super::assignors::{Assignor, Partitions, SubscribedTopic};
use super::classic::{self, Classic, State};
use super::consumer::{Member, Profile, Subscription};
use super::group::{CommittedOffset, Group, Partition};
use super::pending::Offsets;

const OFFSET_KEY: i16 = 1;
const GROUP_KEY: i16 = 2;
/// The key of a transaction's pending offsets. The number is far from those that Kafka uses.
const PENDING_KEY: i16 = 1_000;
const VALUE: i16 = 3;

/// The prefix of the pseudo-topic name in the key of a member record. Kafka clients cannot name a
/// non-persistent topic, so no real offset has such a key.
const MEMBER_TOPIC: &str = "non-persistent://pulsar/kafka/member-";
const MEMBER_VALUE: i16 = 0;

/// A decoded record. `None` is a tombstone.
pub(super) enum StoredRecord {
    Offset(Partition, Option<CommittedOffset>),
    Group(Option<StoredGroup>),
    Member(String, Option<Member>),
    /// The pending offsets of a transaction. A tombstone has none.
    Pending(TransactionId, Offsets),
}

pub(super) struct StoredGroup {
    pub(super) classic: Classic,
    pub(super) empty_since_ms: Option<u64>,
    /// The group epoch. Present only if the group uses the consumer protocol.
    pub(super) consumer_epoch: Option<i32>,
}

fn encoded(version: i16, write: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    out.put_i16(version);
    write(&mut out);
    out.freeze()
}

fn put_text<'a>(out: &mut BytesMut, text: impl Into<Option<&'a str>>) {
    let text = text.into();
    out.put_i16(text.map_or(-1, |text| {
        i16::try_from(text.len()).expect("the request handlers limit the length of every stored string")
    }));
    out.put_slice(text.unwrap_or_default().as_bytes());
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

fn put_list<T>(out: &mut BytesMut, items: &[T], put: impl Fn(&mut BytesMut, &T)) {
    out.put_u32(items.len() as u32);
    for item in items {
        put(out, item);
    }
}

/// Writes each topic's id once, followed by its partition numbers.
fn put_partitions(out: &mut BytesMut, partitions: &Partitions) {
    let all = Vec::from_iter(partitions);
    put_list(out, &Vec::from_iter(all.chunk_by(|one, next| one.0 == next.0)), |out, topic| {
        out.put_u128(topic[0].0);
        put_list(out, topic, |out, (_, number)| out.put_i32(*number));
    });
}

fn key_of_offset(group: &GroupName, topic: &str, number: i32) -> Bytes {
    encoded(OFFSET_KEY, |out| {
        put_text(out, &*group.to_string());
        put_text(out, topic);
        out.put_i32(number);
    })
}

pub(super) fn offset_key(group: &GroupName, (topic, number): &Partition) -> Bytes {
    key_of_offset(group, topic.as_str(), *number)
}

pub(super) fn offset_value(committed: &CommittedOffset) -> Bytes {
    encoded(VALUE, |out| {
        put_offset(out, committed);
        if let Some(expires_ms) = committed.expires_ms {
            out.put_u64(expires_ms);
        }
    })
}

fn put_offset(out: &mut BytesMut, committed: &CommittedOffset) {
    put_kafka_offset(out, committed);
    out.put_u128(committed.topic_id);
}

fn put_kafka_offset(out: &mut BytesMut, committed: &CommittedOffset) {
    out.put_i64(committed.offset);
    out.put_i32(committed.leader_epoch);
    put_text(out, &*committed.metadata);
    out.put_u64(committed.at_ms);
}

pub(super) fn pending_key(group: &GroupName, id: TransactionId) -> Bytes {
    encoded(PENDING_KEY, |out| {
        put_text(out, &*group.to_string());
        out.put_u64(id.coordinator);
        out.put_u64(id.number);
    })
}

pub(super) fn pending_value(offsets: &Offsets) -> Bytes {
    encoded(VALUE, |out| {
        put_list(out, &Vec::from_iter(offsets), |out, ((topic, number), committed)| {
            put_text(out, topic.as_str());
            out.put_i32(*number);
            put_offset(out, committed);
        });
    })
}

pub(super) fn group_key(group: &GroupName) -> Bytes {
    encoded(GROUP_KEY, |out| put_text(out, &*group.to_string()))
}

pub(super) fn group_value(group: &Group) -> Bytes {
    let classic = &group.classic;
    encoded(VALUE, |out| {
        put_text(out, &*classic.protocol_type);
        out.put_i32(classic.generation);
        for text in [&classic.protocol, &classic.leader] {
            put_text(out, Some(&**text).filter(|text| !text.is_empty()));
        }
        out.put_i64(group.empty_since_ms.map_or(-1, u64::cast_signed));
        out.put_u32(classic.members.len() as u32);
        for (id, member) in &classic.members {
            for text in [Some(&**id), member.instance.as_deref(), Some(&member.client_id), Some(&member.host)]
            {
                put_text(out, text);
            }
            for time in [member.rebalance, member.session] {
                out.put_u32(time.as_millis() as u32);
            }
            put_bytes(out, member.metadata(&classic.protocol).map_or(&[], |metadata| metadata));
            put_bytes(out, &member.assignment);
        }
        if let Some(consumers) = &group.consumers {
            out.put_i32(consumers.epoch);
        }
    })
}

pub(super) fn member_key(group: &GroupName, id: &str) -> Bytes {
    key_of_offset(group, &format!("{MEMBER_TOPIC}{}", encode(id)), -1)
}

pub(super) fn member_value(member: &Member) -> Bytes {
    let no_offset = CommittedOffset {
        offset: -1,
        leader_epoch: -1,
        metadata: String::new(),
        at_ms: 0,
        expires_ms: None,
        topic_id: 0,
    };
    let mut value = BytesMut::from(offset_value(&no_offset));
    let out = &mut value;
    let profile = &member.profile;
    out.put_i16(MEMBER_VALUE);
    put_text(out, profile.instance.as_deref());
    put_text(out, &*profile.client_id);
    put_text(out, &*profile.host);
    out.put_u32(profile.rebalance.as_millis() as u32);
    out.put_u32(profile.session.as_millis() as u32);
    put_text(out, profile.assignor.map(Assignor::name));
    put_list(out, &profile.subscription.names, |out, name| put_bytes(out, name.as_bytes()));
    put_bytes(out, profile.subscription.pattern.as_bytes());
    put_list(out, &profile.topics, |out, topic| {
        out.put_u128(topic.id);
        put_bytes(out, topic.name.as_bytes());
        out.put_i32(topic.partitions);
    });
    put_list(out, &profile.protocols, |out, (name, metadata)| {
        put_text(out, &**name);
        put_bytes(out, metadata);
    });
    out.put_i32(member.epoch);
    out.put_i32(member.former_epoch);
    for partitions in [&member.target, &member.assigned, &member.revoked] {
        put_partitions(out, partitions);
    }
    if let Some(rack) = &profile.rack {
        put_text(out, &**rack);
    }
    value.freeze()
}

/// Decodes a stored record. Returns `None` if the format is unknown or the record is malformed. The caller
/// must start the members' timeouts.
pub(super) fn read(mut key: Bytes, mut value: Option<Bytes>) -> Option<(GroupName, StoredRecord)> {
    let kind = key.try_get_i16().ok()?;
    let group = GroupName::parse(&text(&mut key)?)?;
    if value.as_mut().is_some_and(|value| value.try_get_i16() != Ok(VALUE)) {
        return None;
    }
    let stored = match kind {
        OFFSET_KEY => {
            let topic = text(&mut key)?;
            let number = key.try_get_i32().ok()?;
            match topic.strip_prefix(MEMBER_TOPIC) {
                Some(id) => StoredRecord::Member(decode(id)?, unless_tombstone(value, member)?),
                None => {
                    StoredRecord::Offset((topic.parse().ok()?, number), unless_tombstone(value, committed)?)
                }
            }
        }
        PENDING_KEY => {
            let id = TransactionId { coordinator: key.try_get_u64().ok()?, number: key.try_get_u64().ok()? };
            StoredRecord::Pending(id, unless_tombstone(value, pending)?.unwrap_or_default())
        }
        GROUP_KEY => StoredRecord::Group(unless_tombstone(value, stored_group)?),
        _ => return None,
    };
    Some((group, stored))
}

/// A record in Kafka's own format.
pub(crate) struct Shown {
    pub(crate) group: String,
    /// The topic of a commit.
    pub(crate) topic: Option<TopicName>,
    pub(crate) key: Bytes,
    pub(crate) value: Option<Bytes>,
}

/// Returns the key of the group without a name, which no client can join.
pub(crate) fn key_of_no_group() -> Bytes {
    encoded(GROUP_KEY, |out| put_text(out, ""))
}

/// Returns a stored record as Kafka would have written it, if it is a commit or a group of this namespace.
pub(crate) fn shown_in(
    namespace: &NamespaceName,
    key: Bytes,
    value: Option<Bytes>,
    name_of: impl Fn(&TopicName) -> String,
) -> Option<Shown> {
    // Most records are other tenants', and need not be decoded. The group's name follows the kind and its length.
    if !key.get(2 * size_of::<i16>()..)?.strip_prefix(namespace.as_str().as_bytes())?.starts_with(b"/") {
        return None;
    }
    let (GroupName { local: group, .. }, stored) = read(key, value.clone())?;
    match stored {
        StoredRecord::Offset((topic, number), committed) => {
            let key = encoded(OFFSET_KEY, |out| {
                put_text(out, &*group);
                put_text(out, &*name_of(&topic));
                out.put_i32(number);
            });
            let value = committed.map(|committed| encoded(VALUE, |out| put_kafka_offset(out, &committed)));
            Some(Shown { group, topic: Some(topic), key, value })
        }
        StoredRecord::Group(stored) => {
            let own_bytes =
                stored.and_then(|stored| stored.consumer_epoch).map_or(0, |epoch| size_of_val(&epoch));
            let value = value.map(|value| value.slice(..value.len() - own_bytes));
            Some(Shown { key: encoded(GROUP_KEY, |out| put_text(out, &*group)), group, topic: None, value })
        }
        StoredRecord::Member(..) | StoredRecord::Pending(..) => None,
    }
}

fn unless_tombstone<T>(value: Option<Bytes>, read: fn(&mut Bytes) -> Option<T>) -> Option<Option<T>> {
    value.map_or(Some(None), |mut value| read(&mut value).map(Some))
}

fn list<T>(rest: &mut Bytes, read: impl Fn(&mut Bytes) -> Option<T>) -> Option<Vec<T>> {
    (0..rest.try_get_u32().ok()?).map(|_| read(rest)).collect()
}

fn millis(rest: &mut Bytes) -> Option<Duration> {
    Some(Duration::from_millis(rest.try_get_u32().ok()?.into()))
}

fn long_text(rest: &mut Bytes) -> Option<String> {
    String::from_utf8(read_bytes(rest).ok()?.to_vec()).ok()
}

fn nullable(rest: &mut Bytes) -> Option<Option<String>> {
    Some(read_nullable_string(rest).ok()?.map(|text| text.to_string()))
}

fn text(rest: &mut Bytes) -> Option<String> {
    nullable(rest).map(Option::unwrap_or_default)
}

/// Reads a byte string into its own allocation, so that it does not keep the whole entry alive.
fn bytes(rest: &mut Bytes) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(&read_bytes(rest).ok()?))
}

fn committed(rest: &mut Bytes) -> Option<CommittedOffset> {
    let committed = without_expiry(rest)?;
    Some(CommittedOffset { expires_ms: rest.try_get_u64().ok(), ..committed })
}

fn without_expiry(rest: &mut Bytes) -> Option<CommittedOffset> {
    Some(CommittedOffset {
        offset: rest.try_get_i64().ok()?,
        leader_epoch: rest.try_get_i32().ok()?,
        metadata: text(rest)?,
        at_ms: rest.try_get_i64().ok()?.unsigned_abs(),
        expires_ms: None,
        topic_id: rest.try_get_u128().ok()?,
    })
}

fn pending(rest: &mut Bytes) -> Option<Offsets> {
    let offset = |rest: &mut Bytes| {
        Some(((text(rest)?.parse().ok()?, rest.try_get_i32().ok()?), without_expiry(rest)?))
    };
    list(rest, offset).map(Offsets::from_iter)
}

fn stored_group(rest: &mut Bytes) -> Option<StoredGroup> {
    let protocol_type = text(rest)?;
    let generation = rest.try_get_i32().ok()?;
    let protocol = text(rest)?;
    let leader = text(rest)?;
    let empty_since_ms = u64::try_from(rest.try_get_i64().ok()?).ok();
    let members = list(rest, |rest| {
        let id = text(rest)?;
        let member = classic::Member {
            instance: nullable(rest)?,
            client_id: text(rest)?,
            host: text(rest)?,
            rebalance: millis(rest)?,
            session: millis(rest)?,
            protocols: vec![(protocol.clone(), bytes(rest)?)],
            assignment: bytes(rest)?,
            ..classic::Member::default()
        };
        Some((id, member))
    })?;
    let state = if members.is_empty() { State::Empty } else { State::Stable };
    let members = members.into_iter().collect();
    let classic =
        Classic { state, protocol_type, generation, protocol, leader, members, ..Classic::default() };
    Some(StoredGroup { classic, empty_since_ms, consumer_epoch: rest.try_get_i32().ok() })
}

fn member(rest: &mut Bytes) -> Option<Member> {
    without_expiry(rest)?;
    if rest.try_get_i16() != Ok(MEMBER_VALUE) {
        return None;
    }
    let topic = |rest: &mut Bytes| {
        Some(SubscribedTopic {
            id: rest.try_get_u128().ok()?,
            name: long_text(rest)?,
            partitions: rest.try_get_i32().ok()?,
        })
    };
    let profile = Profile {
        instance: nullable(rest)?,
        client_id: text(rest)?,
        host: text(rest)?,
        rebalance: millis(rest)?,
        session: millis(rest)?,
        assignor: Assignor::named(&text(rest)?),
        rack: None,
        subscription: Subscription { names: list(rest, long_text)?, pattern: long_text(rest)? },
        topics: list(rest, topic)?,
        protocols: list(rest, |rest| Some((text(rest)?, bytes(rest)?)))?,
    };
    let mut member = Member {
        profile,
        epoch: rest.try_get_i32().ok()?,
        former_epoch: rest.try_get_i32().ok()?,
        target: partitions(rest)?,
        assigned: partitions(rest)?,
        revoked: partitions(rest)?,
        ..Member::default()
    };
    if rest.has_remaining() {
        member.profile.rack = nullable(rest)?;
    }
    Some(member)
}

fn partitions(rest: &mut Bytes) -> Option<Partitions> {
    let topics = list(rest, |rest| {
        let id = rest.try_get_u128().ok()?;
        list(rest, |rest| Some((id, rest.try_get_i32().ok()?)))
    })?;
    Some(topics.into_iter().flatten().collect())
}
