//! Encodes and decodes the records of the state topic. No IO.
//!
//! ```text
//! kind          key                            value
//! term          0 u8                           the term, as JSON
//! transaction   1 u8 | number u64              a `Header`, as JSON
//! participants  2 u8 | number u64 | part u32   a list of participants, as JSON
//! outcomes      3 u8 | block u64               changedMs u64 | two bits for each transaction of the block
//! producer      4 u8 | name                    a `Producer`, as JSON
//! branch        5 u8 | name, as JSON           a `Branch`, as JSON
//! sends         6 u8 | number u64 | 2 × u32    a part of the sends of a branch's member, as text
//! ```
//! A new format gets a new kind, at which an older broker stops instead of misreading it.

use bytes::{Buf, BufMut, Bytes};
use magnetar_broker_topic::transactions::{Outcome, ProducerEpoch};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::branch::BranchName;
use super::branches::PartKey;
use crate::coordinator::{Outbox, UnknownRecord};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Term,
    Transaction(u64),
    Participants(u64, u32),
    Outcomes(u64),
    Producer(String),
    Branch(BranchName),
    Sends(PartKey),
}

/// The stored state of a transaction, without its participants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) role: Option<String>,
    pub(super) began_ms: u64,
    pub(super) timeout_ms: u64,
    /// The name and the epoch of the named producer that began the transaction.
    pub(super) producer: Option<(String, ProducerEpoch)>,
    pub(super) verdict: Option<Verdict>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Verdict {
    pub(super) outcome: Outcome,
    /// Whether the client asked for the outcome. A timeout, an operator or a newer producer can only abort.
    pub(super) by_client: bool,
}

impl Verdict {
    pub(super) const FORCED_ABORT: Verdict = Verdict { outcome: Outcome::Aborted, by_client: false };
}

impl Key {
    fn encode(&self) -> Bytes {
        let mut key = Vec::with_capacity(13);
        match self {
            Key::Term => key.put_u8(0),
            Key::Transaction(number) => {
                key.put_u8(1);
                key.put_u64(*number);
            }
            Key::Participants(number, part) => {
                key.put_u8(2);
                key.put_u64(*number);
                key.put_u32(*part);
            }
            Key::Outcomes(block) => {
                key.put_u8(3);
                key.put_u64(*block);
            }
            Key::Producer(name) => {
                key.put_u8(4);
                key.put_slice(name.as_bytes());
            }
            Key::Branch(name) => {
                key.put_u8(5);
                key.extend(serde_json::to_vec(name).expect("a name has only strings"));
            }
            Key::Sends((number, member, part)) => {
                key.put_u8(6);
                key.put_u64(*number);
                key.put_u32(*member);
                key.put_u32(*part);
            }
        }
        key.into()
    }

    pub(super) fn decode(mut key: Bytes) -> Option<Key> {
        Some(match key.try_get_u8().ok()? {
            0 => Key::Term,
            1 => Key::Transaction(key.try_get_u64().ok()?),
            2 => Key::Participants(key.try_get_u64().ok()?, key.try_get_u32().ok()?),
            3 => Key::Outcomes(key.try_get_u64().ok()?),
            4 => Key::Producer(String::from_utf8(key.to_vec()).ok()?),
            5 => Key::Branch(parse(&key).ok()?),
            6 => Key::Sends((key.try_get_u64().ok()?, key.try_get_u32().ok()?, key.try_get_u32().ok()?)),
            _ => return None,
        })
    }

    pub(super) fn put(&self, value: &impl Serialize, out: &mut Outbox) {
        self.put_bytes(serde_json::to_vec(value).expect("a record has only strings and numbers").into(), out);
    }

    pub(super) fn put_bytes(&self, value: Bytes, out: &mut Outbox) {
        out.records.push((self.encode(), Some(value)));
    }

    pub(super) fn delete(&self, out: &mut Outbox) {
        out.records.push((self.encode(), None));
    }
}

pub(super) fn parse<T: DeserializeOwned>(value: &[u8]) -> Result<T, UnknownRecord> {
    serde_json::from_slice(value).map_err(|_| UnknownRecord)
}
