//! Stores each shared tail once in a segment. The first record with a tail carries it, and the later ones are written as
//! references to that record. The size of a segment bounds both tables.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::record::{Record, reference_len};
use crate::body::{Tail, TailId};

/// The sequence numbers of the records that carry a tail in the segment that is being written.
#[derive(Default)]
pub(super) struct WrittenTails(HashMap<TailId, u64>);

impl WrittenTails {
    /// Returns the number of bytes that these records take if they are written next.
    pub(super) fn encoded_len<'a>(&self, records: impl Iterator<Item = &'a Record>) -> usize {
        let mut carried = HashSet::new();
        let mut bytes = 0;
        for record in records {
            bytes += match record {
                Record::Shared { head, tail }
                    if self.0.contains_key(&tail.id) || !carried.insert(tail.id) =>
                {
                    reference_len(head)
                }
                _ => record.encoded_len(),
            };
        }
        bytes
    }

    /// Returns the reference to write in place of `record`, or `None` if the record must be written as it is.
    pub(super) fn reference_for(&mut self, record: &Record, sequence: u64) -> Option<Record> {
        let Record::Shared { head, tail } = record else { return None };
        let carrier = *self.0.entry(tail.id).or_insert(sequence);
        (carrier != sequence).then(|| Record::Reference { head: head.clone(), carrier })
    }
}

/// The intact tails of the segment that is being read, by the sequence numbers of their records.
#[derive(Default)]
pub(super) struct ReadTails(HashMap<u64, Arc<Tail>>);

impl ReadTails {
    /// Returns the record with its tail, or `None` if it refers to a record that could not be read.
    pub(super) fn resolve(&mut self, record: Record, sequence: u64) -> Option<Record> {
        if let Record::Shared { tail, .. } = &record {
            self.0.insert(sequence, tail.clone());
        }
        match record {
            Record::Reference { head, carrier } => {
                Some(Record::Shared { head, tail: self.0.get(&carrier)?.clone() })
            }
            whole => Some(whole),
        }
    }
}
