//! Searches for a message that the source stores and that its replicator has skipped, as it does after a TTL or an eviction.
//!
//! Each copy names its position in the source, and both logs have the same order. A bisection therefore finds a gap with a
//! few requests, however long the topic is.

use std::ops::Range;

use anyhow::Result;
use magnetar_broker_topic::SourcePosition;
use magnetar_broker_topic::replication::SOURCE_POSITION;
use magnetar_tools::admin::{Refused, Rest};
use serde_json::Value;

use super::survey::{Partition, position};

/// Maximum number of gaps and of runs between them that are examined. Every transaction leaves a gap.
const STEPS_MAX: usize = 32;
/// Maximum number of consecutive entries that are read to find one that is a copy.
const LOOKAHEAD_MAX: usize = 4;
/// The position that sorts after every copy.
const END: SourcePosition = (i64::MAX, i64::MAX);

pub(super) enum Comparison {
    /// No gap was found before the last copy.
    Complete,
    /// The search has stopped early.
    Partial,
    Missing(SourcePosition),
    /// The source has a message from this third cluster, which it never passes on.
    Foreign(String),
}

/// The entries of a partition in the target, which are numbered from 0.
struct Copies<'a> {
    target: &'a Rest,
    path: &'a str,
    count: u64,
}

impl Copies<'_> {
    /// Returns an entry's position in the source, or `None` if it shows none.
    fn origin(&self, number: u64) -> Result<Option<SourcePosition>> {
        let path =
            format!("{}/examinemessage?initialPosition=earliest&messagePosition={}", self.path, number + 1);
        let header =
            Refused::tolerate(412, Refused::tolerate(404, self.target.header(path, "x-pulsar-property")))?;
        let Some(Some(Some(text))) = header else { return Ok(None) };
        let properties: Value = serde_json::from_str(&text)?;
        Ok(position(&properties[SOURCE_POSITION]))
    }

    /// Returns the source position of the first copy from entry `first` on.
    fn next_origin(&self, first: u64) -> Result<SourcePosition> {
        for number in (first..self.count).take(LOOKAHEAD_MAX) {
            if let Some(origin) = self.origin(number)? {
                return Ok(origin);
            }
        }
        Ok(END)
    }
}

/// Returns the first number for which `is_reached` holds, or the range's end. Both ends are tried first, because they are
/// the usual results.
fn bisect(mut range: Range<u64>, is_reached: impl Fn(u64) -> Result<bool>) -> Result<u64> {
    if range.is_empty() || is_reached(range.start)? {
        return Ok(range.start);
    }
    let mut probe = range.end - 1;
    while !range.is_empty() {
        if is_reached(probe)? {
            range.end = probe;
        } else {
            range.start = probe + 1;
        }
        probe = range.start.midpoint(range.end);
    }
    Ok(range.start)
}

/// Returns the position of the source's entry with this number.
fn position_of(partition: &Partition, mut number: u64) -> SourcePosition {
    for (ledger, entries) in &partition.ledgers {
        if number < *entries {
            return (*ledger, number.cast_signed());
        }
        number -= entries;
    }
    END
}

/// The kind of an entry that the source has not sent.
enum Unsent {
    OwnMessage,
    /// A message that the source has received from this cluster.
    Replicated(String),
    /// A marker, an aborted message, or an entry that has been deleted.
    NoMessage,
}

fn examine(source: &Rest, partition: &Partition, (ledger, entry): SourcePosition) -> Result<Unsent> {
    let path = format!("{}/ledger/{ledger}/entry/{entry}", partition.path);
    let header = |name| Refused::tolerate(404, source.header(path.clone(), name));
    for name in ["x-pulsar-marker-type", "x-pulsar-txn-aborted"] {
        if header(name)?.is_none_or(|found| found.is_some_and(|value| value != "false")) {
            return Ok(Unsent::NoMessage);
        }
    }
    Ok(match header("x-pulsar-replicated-from")? {
        None => Unsent::NoMessage,
        Some(None) => Unsent::OwnMessage,
        Some(Some(origin)) => Unsent::Replicated(origin),
    })
}

/// Compares a partition with its copy, which must not have been trimmed.
pub(super) fn compare(
    source: &Rest,
    target: &Rest,
    target_name: &str,
    partition: &Partition,
) -> Result<Comparison> {
    let internal: Value = target.get(&format!("{}/internalStats", partition.path))?;
    let count = internal["numberOfEntries"].as_u64().unwrap_or(0);
    let copies = Copies { target, path: &partition.path, count };
    let stored: u64 = partition.ledgers.values().sum();
    let mut there = 0;
    let mut here = 0;
    for _ in 0..STEPS_MAX {
        if there == stored {
            return Ok(Comparison::Complete);
        }
        let wanted = position_of(partition, there);
        here = bisect(here..count, |number| Ok(copies.next_origin(number)? >= wanted))?;
        if here == count {
            let last = match examine(source, partition, wanted)? {
                Unsent::Replicated(origin) if origin != target_name => Comparison::Foreign(origin),
                _ => Comparison::Complete,
            };
            return Ok(last);
        }
        let run = bisect(0..stored - there, |step| {
            Ok(copies.next_origin(here + step)? > position_of(partition, there + step))
        })?;
        if run == 0 {
            match examine(source, partition, wanted)? {
                // The entry may be the copy, with properties that are too large for a header.
                Unsent::OwnMessage if copies.origin(here)?.is_none() => return Ok(Comparison::Partial),
                Unsent::OwnMessage => return Ok(Comparison::Missing(wanted)),
                Unsent::Replicated(origin) if origin != target_name => {
                    return Ok(Comparison::Foreign(origin));
                }
                Unsent::Replicated(_) | Unsent::NoMessage => {}
            }
        }
        there += run.max(1);
        here += run;
    }
    Ok(Comparison::Partial)
}
