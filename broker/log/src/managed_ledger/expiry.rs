//! Expiry of single entries, and notes in the record that nobody waits for.

use magnetar_proto::ids::{LedgerId, Position};

use super::info::Unused;
use super::mark_delete::MarkDelete;
use super::shell::ManagedLedger;
use super::tail::Tail;
use super::trim::{self, Last};

impl ManagedLedger {
    /// Hides the entries up to this confirmed one from readers, and has that recorded. A later trim deletes their ledgers. No
    /// durable cursor may still need them.
    pub fn expire(&mut self, last: Position) {
        let list = self.ledgers();
        assert!(Some(last) <= list.last_confirmed(), "only confirmed entries expire");
        if Some(last) <= list.expired() || list.get(last.ledger_id).is_none() {
            return;
        }
        self.info.change(|record| record.list.expire(last));
        let is_all = matches!(&self.tail, Tail::Writing { writer, .. }
            if writer.id() == last.ledger_id && writer.last_add_pushed() == Some(last.entry_id));
        if is_all && self.creating.is_none() && self.prepared.is_none() && !self.stopping {
            // The next append opens a ledger. Until then the topic takes no space.
            self.seal_for_good();
        }
        self.update_view();
    }

    /// The last ledger that a trim may delete now, if every reader has a durable cursor.
    pub fn last_trimmable(&self, slowest: Option<MarkDelete>) -> Option<LedgerId> {
        let now_ms = self.env.clock.unix_ms();
        trim::trimmable(self.ledgers(), slowest, self.config.retention, Last::MayGo, now_ms).pop()
    }

    /// Sets or removes a property without waiting. The change is durable no later than any change that follows it.
    pub fn note_property(&mut self, key: &str, value: Option<String>) {
        if self.property(key) != value.as_deref() {
            self.info.change(|record| match value {
                Some(value) => drop(record.properties.insert(key.to_owned(), value)),
                None => drop(record.properties.remove(key)),
            });
        }
    }

    /// Sets a property that is written with the next change of the record, and is lost if there is none.
    pub fn note_property_lazily(&mut self, key: &str, value: String) {
        self.info.record_mut().properties.insert(key.to_owned(), value);
    }

    /// The previous owner's note that the topic had no client.
    pub fn found_unused(&self) -> Option<Unused> {
        self.info.found_unused
    }

    /// Leaves that note for the next owner. Call it only when no client can come any more.
    pub fn note_unused(&mut self, unused: Unused) {
        self.info.change(|record| record.unused = Some(unused));
    }
}
