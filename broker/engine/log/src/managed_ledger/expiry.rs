//! Expires individual entries, and updates the managed ledger's record without waiting for the write.

use magnetar_proto_base::ids::{LedgerId, Position};

use super::info::Unused;
use super::mark_delete::MarkDelete;
use super::shell::ManagedLedger;
use super::tail::Tail;
use super::trim::{self, LastLedger};

impl ManagedLedger {
    /// Hides all entries up to and including `last` from readers, and schedules a write of that position. A
    /// later trim deletes their ledgers. `last` must be confirmed, and no durable cursor may still need the
    /// entries.
    pub fn expire(&mut self, last: Position) {
        let list = self.ledgers();
        assert!(Some(last) <= list.last_confirmed(), "only confirmed entries may expire");
        if Some(last) <= list.expired() || list.get(last.ledger_id).is_none() {
            return;
        }
        self.info.change(|record| record.list.expire(last));
        let is_all = matches!(&self.tail, Tail::Writing { writer, .. }
            if writer.id() == last.ledger_id && writer.last_add_pushed() == Some(last.entry_id));
        if is_all && self.creating.is_none() && self.prepared.is_none() && !self.stopping {
            // All entries of the current ledger have expired. Closing it lets the topic use no space until
            // the next append opens a ledger.
            self.seal_without_rollover();
        }
        self.update_view();
    }

    /// Returns the newest ledger that a trim could delete now, assuming that every reader has a durable
    /// cursor.
    pub fn last_trimmable(&self, slowest: Option<MarkDelete>) -> Option<LedgerId> {
        let now_ms = self.env.clock.unix_ms();
        trim::trimmable(self.ledgers(), slowest, self.config.retention, LastLedger::MayDelete, now_ms).pop()
    }

    /// Sets or removes a property without waiting for the write. The change becomes durable no later than any
    /// subsequent change.
    pub fn set_property_in_background(&mut self, key: &str, value: Option<String>) {
        if self.property(key) != value.as_deref() {
            self.info.change(|record| match value {
                Some(value) => drop(record.properties.insert(key.to_owned(), value)),
                None => drop(record.properties.remove(key)),
            });
        }
    }

    /// Sets a property in memory only. It is persisted with the next change of the record, and is lost if
    /// there is none.
    pub fn set_property_lazily(&mut self, key: &str, value: String) {
        self.info.record_mut().properties.insert(key.to_owned(), value);
    }

    /// Returns the period without clients that the previous owner recorded for the topic, if any.
    pub fn recovered_unused(&self) -> Option<Unused> {
        self.info.recovered_unused
    }

    /// Records for the next owner that the topic has no clients. Call this only when no client can connect
    /// any more.
    pub fn set_unused(&mut self, unused: Unused) {
        self.info.change(|record| record.unused = Some(unused));
    }
}
