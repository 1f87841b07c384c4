//! Encodes the record of a managed ledger in the metadata store (Pulsar's `ManagedLedgerInfo`).

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::managed_ledger::{self as wire, managed_ledger_info};
use prost::Message;

use super::error::MlError;
use super::indexing::Indexes;
use super::ledger_list::{LedgerInfo, LedgerList, LedgerState, Resumable};
use super::mark_delete::MarkDelete;
use super::tally::Tally;

/// The property that keeps the position of the last entry (`ledger:entry`) after all non-empty ledgers were
/// deleted. Pulsar preserves the property. If Pulsar has appended entries since, the later position in a
/// listed ledger takes precedence.
const LAST_DELETED_PROPERTY: &str = "magnetar.let-go";

/// The property that stores a lower bound for the write time of all entries in the listed ledgers, in ms
/// since the Unix epoch. Pulsar does not update it, which can make it too early but never too late.
const BEGAN_PROPERTY: &str = "magnetar.began";

/// The property that stores the first message index after the ledgers that have [`INDEXES_PROPERTY`]. Present
/// only if the log is indexed.
const NEXT_INDEX_PROPERTY: &str = "magnetar.next-index";

/// The property that stores the position of the last expired entry, while that entry's ledger is listed.
const EXPIRED_PROPERTY: &str = "magnetar.expired";

/// The property that stores an [`Unused`] as `since closed owner`. It is valid only if that owner wrote the
/// record, because brokers that do not know the property copy it unchanged.
const UNUSED_PROPERTY: &str = "magnetar.unused";

/// The property that stores a [`Resumable`] as `created until owner`. Like [`UNUSED_PROPERTY`], it is valid only if
/// that owner wrote the record.
const RESUMABLE_PROPERTY: &str = "magnetar.resumable";

/// The property of a closed ledger that stores its [`Indexes`].
const INDEXES_PROPERTY: &str = "magnetar.indexes";

/// The property of a closed ledger that stores its [`Tally`].
const TALLY_PROPERTY: &str = "magnetar.tally";

/// The property that stores [`Record::incarnation`].
const INCARNATION_PROPERTY: &str = "magnetar.incarnation";

/// The period during which a topic had no client before its owner closed it. Both times are in ms since the
/// Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unused {
    pub since_ms: u64,
    pub closed_ms: u64,
}

/// The decoded record of a managed ledger.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Record {
    /// The topic's ledgers, in order.
    pub(super) list: LedgerList,
    /// The end of the topic, once it is terminated.
    pub(super) terminated: Option<MarkDelete>,
    /// Properties of the topic, such as its epoch.
    pub properties: BTreeMap<String, String>,
    /// The random id of the owner that wrote the record, or 0 if Pulsar wrote it.
    pub(super) owner: u64,
    /// A random number that distinguishes this topic from earlier ones of the same name. It is `None` in records that
    /// Apache Pulsar or a release before format version 1 created.
    pub(super) incarnation: Option<u64>,
    pub(super) unused: Option<Unused>,
}

impl Record {
    /// Encodes the record with all its ledgers, without pages.
    pub(super) fn encode(&self) -> Bytes {
        self.to_wire(Bound::Unbounded).encode_to_vec().into()
    }

    /// Converts the record with its ledgers from `start` on. A sealed ledger is written as open, because its end is not
    /// final until all its entries are confirmed. After a crash, recovery must find the real end.
    pub(super) fn to_wire(&self, start: Bound<LedgerId>) -> wire::ManagedLedgerInfo {
        let last_deleted =
            self.list.last_deleted().map(|last| key_value(LAST_DELETED_PROPERTY, &last.to_string()));
        let began = Some(self.list.began_ms()).filter(|began| *began > 0);
        let began = began.map(|began| key_value(BEGAN_PROPERTY, &began.to_string()));
        // Entries of an open ledger may not survive a crash, so the next owner counts from that ledger's
        // first index.
        let open = self.list.iter().filter(|(_, info)| !matches!(info.state, LedgerState::Closed { .. }));
        let next_index =
            open.filter_map(|(_, info)| Some(info.indexes?.first)).chain(self.list.next_index()).next();
        let next_index = next_index.map(|index| key_value(NEXT_INDEX_PROPERTY, &index.to_string()));
        let incarnation = self.incarnation.map(|number| key_value(INCARNATION_PROPERTY, &number.to_string()));
        let expired = self.list.expired().map(|last| key_value(EXPIRED_PROPERTY, &last.to_string()));
        let unused = self.unused.map(|Unused { since_ms, closed_ms }| {
            key_value(UNUSED_PROPERTY, &format!("{since_ms} {closed_ms} {}", self.owner))
        });
        let resumable = self.list.resumable().map(|Resumable { created_ms, until_ms }| {
            key_value(RESUMABLE_PROPERTY, &format!("{created_ms} {until_ms} {}", self.owner))
        });
        let own = [last_deleted, began, next_index, expired, unused, resumable, incarnation];
        let properties = self.properties.iter().map(|(key, value)| key_value(key, value));
        let ledgers = self.list.shared((start, Bound::Unbounded));
        wire::ManagedLedgerInfo {
            ledger_info: ledgers.map(|(id, info)| encode_ledger(*id, info)).collect(),
            terminated_position: self.terminated.map(|mark| {
                let (ledger_id, entry_id) = mark.to_wire();
                wire::NestedPositionInfo { ledger_id, entry_id }
            }),
            properties: properties.chain(own.into_iter().flatten()).collect(),
            magnetar_owner: Some(self.owner).filter(|owner| *owner != 0),
        }
    }

    /// Decodes a record that has no pages.
    pub(super) fn decode(name: &str, bytes: &[u8]) -> Result<Self, MlError> {
        let (info, pages) = super::pages::split(name, bytes)?;
        if !pages.is_empty() {
            return Err(MlError::Corrupt { name: name.to_owned(), reason: "its pages were not read".into() });
        }
        Self::from_wire(name, info)
    }

    /// Converts the record of the managed ledger `name`. Only the entries of closed ledgers count as confirmed.
    pub(super) fn from_wire(name: &str, info: wire::ManagedLedgerInfo) -> Result<Self, MlError> {
        let corrupt = |reason: String| MlError::Corrupt { name: name.to_owned(), reason };
        let mut ledgers = BTreeMap::new();
        for ledger in info.ledger_info {
            let (id, decoded) = decode_ledger(ledger).map_err(|reason| corrupt(reason.to_owned()))?;
            if ledgers.insert(id, decoded).is_some() {
                return Err(corrupt(format!("ledger {id} is listed twice")));
            }
        }
        let terminated = match info.terminated_position {
            None => None,
            Some(at) => Some(
                MarkDelete::from_wire(at.ledger_id, at.entry_id)
                    .ok_or_else(|| corrupt("the terminated position has a negative ledger id".into()))?,
            ),
        };
        let pairs = info.properties.into_iter().map(|pair| (pair.key, pair.value));
        let mut properties: BTreeMap<String, String> = pairs.collect();
        let mut list = LedgerList::new(ledgers);
        if let Some(last_deleted) = properties.remove(LAST_DELETED_PROPERTY) {
            let last = parse_position(&last_deleted).ok_or_else(|| {
                corrupt(format!("property {LAST_DELETED_PROPERTY} is not a position: {last_deleted}"))
            })?;
            list = list.after(last);
        }
        if let Some(began) = properties.remove(BEGAN_PROPERTY) {
            list.begin(
                began
                    .parse()
                    .map_err(|_| corrupt(format!("property {BEGAN_PROPERTY} is not a timestamp: {began}")))?,
            );
        }
        if let Some(index) = properties.remove(NEXT_INDEX_PROPERTY) {
            list.index_from(
                index.parse().map_err(|_| {
                    corrupt(format!("property {NEXT_INDEX_PROPERTY} is not a number: {index}"))
                })?,
            );
        }
        if let Some(expired) = properties.remove(EXPIRED_PROPERTY) {
            list.expire(parse_position(&expired).ok_or_else(|| {
                corrupt(format!("property {EXPIRED_PROPERTY} is not a position: {expired}"))
            })?);
        }
        let owner = info.magnetar_owner.unwrap_or(0);
        let mut times_of =
            |property: &str| properties.remove(property).and_then(|text| parse_times(&text, owner));
        let unused = times_of(UNUSED_PROPERTY).map(|[since_ms, closed_ms]| Unused { since_ms, closed_ms });
        list.set_resumable(
            times_of(RESUMABLE_PROPERTY).map(|[created_ms, until_ms]| Resumable { created_ms, until_ms }),
        );
        let incarnation = properties
            .remove(INCARNATION_PROPERTY)
            .map(|text| {
                text.parse()
                    .map_err(|_| corrupt(format!("property {INCARNATION_PROPERTY} is not a number: {text}")))
            })
            .transpose()?;
        Ok(Self { list, terminated, properties, owner, incarnation, unused })
    }
}

pub(super) fn encode_ledger(id: LedgerId, info: &LedgerInfo) -> managed_ledger_info::LedgerInfo {
    let closed = match info.state {
        LedgerState::Closed { entries, size, closed_at_ms } => {
            Some((entries as i64, size as i64, closed_at_ms as i64))
        }
        LedgerState::Open | LedgerState::Sealed { .. } => None,
    };
    let indexes = closed.and(info.indexes).map(|indexes| key_value(INDEXES_PROPERTY, &indexes.to_string()));
    let tally = closed.and(info.tally).map(|tally| key_value(TALLY_PROPERTY, &tally.to_string()));
    let others = info.properties.iter().map(|(key, value)| key_value(key, value));
    managed_ledger_info::LedgerInfo {
        ledger_id: id.to_wire(),
        entries: closed.map(|(entries, _, _)| entries),
        size: closed.map(|(_, size, _)| size),
        timestamp: Some(closed.map_or(0, |(_, _, at)| at)),
        offload_context: info.offload.clone(),
        properties: others.chain(indexes).chain(tally).collect(),
    }
}

/// Decodes one ledger of the list. A ledger with no close time and no entries is open, because Pulsar writes
/// zeros for an open ledger.
fn decode_ledger(wire: managed_ledger_info::LedgerInfo) -> Result<(LedgerId, LedgerInfo), &'static str> {
    let id = LedgerId::from_wire(wire.ledger_id).ok_or("a ledger id is negative")?;
    let number = |value: Option<i64>| {
        u64::try_from(value.unwrap_or(0))
            .map_err(|_| "a ledger's entry count, size or close time is negative")
    };
    let entries = number(wire.entries)?;
    let size = number(wire.size)?;
    let closed_at_ms = number(wire.timestamp)?;
    let state = if entries == 0 && closed_at_ms == 0 {
        LedgerState::Open
    } else {
        LedgerState::Closed { entries, size, closed_at_ms }
    };
    let mut properties: Vec<_> = wire.properties.into_iter().map(|pair| (pair.key, pair.value)).collect();
    let indexes = properties.extract_if(.., |(key, _)| key == INDEXES_PROPERTY).last();
    let indexes = indexes.map(|(_, text)| Indexes::parse(&text).ok_or("a ledger's indexes are malformed"));
    // A ledger whose tally is malformed is counted again.
    let tally = properties.extract_if(.., |(key, _)| key == TALLY_PROPERTY).last();
    let tally = tally.and_then(|(_, text)| Tally::parse(&text));
    Ok((
        id,
        LedgerInfo { state, properties, offload: wire.offload_context, indexes: indexes.transpose()?, tally },
    ))
}

/// Parses two times that are followed by the id of the owner that wrote them. Returns `None` if that is not `owner`.
fn parse_times(text: &str, owner: u64) -> Option<[u64; 2]> {
    let mut numbers = text.split(' ').map(|word| word.parse().ok());
    let times = [numbers.next()??, numbers.next()??];
    (numbers.next()? == Some(owner)).then_some(times)
}

pub fn parse_position(text: &str) -> Option<Position> {
    let (ledger, entry) = text.split_once(':')?;
    Some(Position::new(LedgerId(ledger.parse().ok()?), EntryId(entry.parse().ok()?)))
}

fn key_value(key: &str, value: &str) -> wire::KeyValue {
    wire::KeyValue { key: key.to_owned(), value: value.to_owned() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_record_survives_encoding_and_a_sealed_ledger_comes_back_open() {
        let mut record = Record { terminated: Some(MarkDelete::before(LedgerId(7))), ..Record::default() };
        record.list.push_open(LedgerId(3));
        record.list.set_state(LedgerId(3), LedgerState::Closed { entries: 5, size: 50, closed_at_ms: 9 });
        record.list.confirm(Position::new(LedgerId(3), EntryId(4)));
        record.list.push_open(LedgerId(7));
        record.properties.insert("pulsar.topic.epoch".into(), "3".into());
        record.owner = 1 << 63;
        assert_eq!(Record::decode("t", &record.encode()).unwrap(), record);
        let sealed = {
            let mut sealed = record.clone();
            sealed.list.set_state(LedgerId(7), LedgerState::Sealed { entries: 4 });
            sealed
        };
        assert_eq!(Record::decode("t", &sealed.encode()).unwrap(), record);
    }

    #[test]
    fn the_last_position_is_kept_when_all_ledgers_are_gone() {
        let last = Position::new(LedgerId(3), EntryId(4));
        let mut record = Record::default();
        record.list.push_open(LedgerId(3));
        record.list.confirm(last);
        record.list.set_state(LedgerId(3), LedgerState::Closed { entries: 5, size: 50, closed_at_ms: 9 });
        record.list.remove(LedgerId(3));
        assert_eq!(record.list.span(LedgerId(7)), (9, None));
        for _ in 0..2 {
            let decoded = Record::decode("t", &record.encode()).unwrap();
            assert_eq!(decoded, record);
            assert_eq!(decoded.list.last_confirmed(), Some(last));
            // The next ledger has no entry yet.
            record.list = LedgerList::new(BTreeMap::from([(LedgerId(7), LedgerInfo::open())])).after(last);
            record.list.begin(9);
        }
    }

    #[test]
    fn the_next_owner_counts_from_where_the_first_open_ledger_begins() {
        let of = |first, end| Indexes { first, end, time_max_ms: 5, is_stamped: true };
        let mut record = Record::default();
        for (id, indexes) in [(3, of(10, 20)), (4, of(20, 25)), (5, of(25, 26))] {
            record.list.push_open(LedgerId(id));
            record.list.set_indexes(LedgerId(id), indexes);
        }
        record.list.set_state(LedgerId(3), LedgerState::Closed { entries: 5, size: 50, closed_at_ms: 9 });
        let list = Record::decode("t", &record.encode()).unwrap().list;
        assert_eq!(Vec::from_iter(list.iter().map(|(_, info)| info.indexes)), [Some(of(10, 20)), None, None]);
        assert_eq!(list.next_index(), Some(20));
        for id in 3..=5 {
            record.list.remove(LedgerId(id));
        }
        assert_eq!(Record::decode("t", &record.encode()).unwrap().list.next_index(), Some(26));
    }

    proptest! {
        #[test]
        fn any_bytes_give_a_record_or_an_error(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = Record::decode("t", &bytes);
        }
    }
}
