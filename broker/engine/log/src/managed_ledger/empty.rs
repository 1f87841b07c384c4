//! Builds the records of a managed ledger without entries, for a caller that writes them in its own transaction.

use std::collections::BTreeMap;

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, Op};

use super::info::Record;
use crate::cursor::CursorStore;

/// Returns the writes that create an empty managed ledger with cursors, given by name with their properties.
/// The managed ledger exists once the last write is applied.
pub fn empty_log_writes(
    name: &str,
    incarnation: u64,
    cursors: &BTreeMap<String, BTreeMap<String, String>>,
    is_indexed: bool,
    now_ms: u64,
) -> Vec<Op> {
    let mut writes = Vec::new();
    for (cursor, properties) in cursors {
        writes.push(CursorStore::put_at_start(name, cursor, properties.clone(), now_ms));
    }
    // Any random number serves as the owner's id.
    let mut record = Record { owner: incarnation, incarnation: Some(incarnation), ..Record::default() };
    if is_indexed {
        record.list.index_from(0);
    }
    let value = record.encode();
    writes.push(Op::Put { key: layout::managed_ledger(name), value, expect: Expect::Missing, lease: None });
    writes
}
