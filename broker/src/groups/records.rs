//! What is stored of groups, in Kafka's own record formats. Groups and topics stand with their full names. No IO.
//!
//! ```text
//! offset  key    1 i16 | group | topic | partition i32
//!         value  3 i16 | offset i64 | leaderEpoch i32 | metadata | time i64 | topicId u128 (ours)
//! group   key    2 i16 | group
//!         value  3 i16 | protocolType | generation i32 | protocol | leader | emptySince i64 | count i32 | members
//! member  id | instance | clientId | host | rebalanceMs i32 | sessionMs i32 | metadata | assignment
//! ```

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use magnetar_proto::kafka::primitives::{read_bytes, read_nullable_string};

use super::GroupName;
use super::classic::{Classic, Member, State};
use super::group::{Committed, Group, Partition};

const OFFSET_KEY: i16 = 1;
const GROUP_KEY: i16 = 2;
const VALUE: i16 = 3;

/// A record, read. `None` deletes.
pub(super) enum Stored {
    Offset(Partition, Option<Committed>),
    /// With the time since which it is empty.
    Group(Option<(Classic, Option<u64>)>),
}

fn encoded(version: i16, write: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    out.put_i16(version);
    write(&mut out);
    out.freeze()
}

fn put_text<'a>(out: &mut BytesMut, text: impl Into<Option<&'a str>>) {
    let text = text.into();
    out.put_i16(text.map_or(-1, |text| i16::try_from(text.len()).expect("the front bounds every text")));
    out.put_slice(text.unwrap_or_default().as_bytes());
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

pub(super) fn offset_key(group: &GroupName, (topic, number): &Partition) -> Bytes {
    encoded(OFFSET_KEY, |out| {
        put_text(out, &*group.to_string());
        put_text(out, topic.as_str());
        out.put_i32(*number);
    })
}

pub(super) fn offset_value(committed: &Committed) -> Bytes {
    encoded(VALUE, |out| {
        out.put_i64(committed.offset);
        out.put_i32(committed.leader_epoch);
        put_text(out, &*committed.metadata);
        out.put_u64(committed.at_ms);
        out.put_u128(committed.topic_id);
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
        [&classic.protocol, &classic.leader]
            .into_iter()
            .for_each(|text| put_text(out, Some(&**text).filter(|text| !text.is_empty())));
        out.put_i64(group.empty_since_ms.map_or(-1, u64::cast_signed));
        out.put_u32(classic.members.len() as u32);
        for (id, member) in &classic.members {
            [Some(&**id), member.instance.as_deref(), Some(&member.client_id), Some(&member.host)]
                .into_iter()
                .for_each(|text| put_text(out, text));
            [member.rebalance, member.session]
                .into_iter()
                .for_each(|time| out.put_u32(time.as_millis() as u32));
            put_bytes(out, member.metadata(&classic.protocol).map_or(&[], |metadata| metadata));
            put_bytes(out, &member.assignment);
        }
    })
}

/// `None`: it is none of ours. Members have a whole session from `now` on.
pub(super) fn read(mut key: Bytes, mut value: Option<Bytes>, now: Duration) -> Option<(GroupName, Stored)> {
    let (kind, group) = (key.try_get_i16().ok()?, GroupName::parse(&text(&mut key)?)?);
    if value.as_mut().is_some_and(|value| value.try_get_i16() != Ok(VALUE)) {
        return None;
    }
    let stored = match (kind, &mut value) {
        (OFFSET_KEY, value) => {
            let partition = (text(&mut key)?.parse().ok()?, key.try_get_i32().ok()?);
            Stored::Offset(
                partition,
                match value {
                    Some(value) => Some(committed(value)?),
                    None => None,
                },
            )
        }
        (GROUP_KEY, Some(value)) => Stored::Group(Some(classic(value, now)?)),
        (GROUP_KEY, None) => Stored::Group(None),
        _ => return None,
    };
    Some((group, stored))
}

fn nullable(rest: &mut Bytes) -> Option<Option<String>> {
    Some(read_nullable_string(rest).ok()?.map(|text| text.to_string()))
}

fn text(rest: &mut Bytes) -> Option<String> {
    nullable(rest).map(Option::unwrap_or_default)
}

/// In memory of its own.
fn bytes(rest: &mut Bytes) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(&read_bytes(rest).ok()?))
}

fn committed(rest: &mut Bytes) -> Option<Committed> {
    Some(Committed {
        offset: rest.try_get_i64().ok()?,
        leader_epoch: rest.try_get_i32().ok()?,
        metadata: text(rest)?,
        at_ms: rest.try_get_i64().ok()?.unsigned_abs(),
        topic_id: rest.try_get_u128().ok()?,
    })
}

fn classic(rest: &mut Bytes, now: Duration) -> Option<(Classic, Option<u64>)> {
    let (protocol_type, generation, protocol, leader) =
        (text(rest)?, rest.try_get_i32().ok()?, text(rest)?, text(rest)?);
    let empty_since_ms = u64::try_from(rest.try_get_i64().ok()?).ok();
    let mut classic = Classic { protocol_type, generation, protocol, leader, ..Classic::default() };
    for _ in 0..rest.try_get_u32().ok()? {
        let (id, instance, client_id, host) = (text(rest)?, nullable(rest)?, text(rest)?, text(rest)?);
        let mut time = || Some(Duration::from_millis(rest.try_get_u32().ok()?.into()));
        let (rebalance, session) = (time()?, time()?);
        let (protocols, assignment) = (vec![(classic.protocol.clone(), bytes(rest)?)], bytes(rest)?);
        let member = Member {
            instance,
            client_id,
            host,
            session,
            rebalance,
            protocols,
            assignment,
            expires: now + session,
            ..Member::default()
        };
        classic.members.insert(id, member);
        classic.state = State::Stable;
    }
    Some((classic, empty_since_ms))
}
