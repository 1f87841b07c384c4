//! Copies the ledgers that a restored topic reads from its backup, to an object store or to the bookies.

use bytes::Bytes;
use magnetar_ledger::{Event, Writer};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_pulsar::managed_ledger::OffloadContext;

use super::capture::Capture;
use super::image::ImageError;
use super::shell::ManagedLedger;
use crate::offload::{BookieCopy, ObjectRef, Shape, Source, Store, Tier, needs_backup, topic_hash};

/// Maximum size of the entries that are written to a copy at a time.
pub(super) const WRITE_BYTES: usize = 1 << 20;

/// A ledger of which only a backup has all entries.
#[derive(Clone, Copy)]
pub struct BorrowedLedger {
    id: LedgerId,
    shape: Shape,
}

impl BorrowedLedger {
    pub fn bytes(self) -> u64 {
        self.shape.bytes
    }
}

/// A copy that can take the place of a backup's objects in a restored topic.
pub struct OwnCopy {
    incarnation: Option<u64>,
    ledger: LedgerId,
    place: Place,
}

enum Place {
    Objects(OffloadContext),
    Bookies(BookieCopy),
}

impl OwnCopy {
    /// Records the copy, which is durable with the next write of the record. Returns false if another copy of the ledger
    /// has been started since this one.
    pub fn apply(self, ml: &mut ManagedLedger) -> bool {
        assert_eq!(
            ml.info.record().incarnation,
            self.incarnation,
            "a copy belongs to the topic that was captured"
        );
        let is_recorded = match self.place {
            Place::Objects(context) => {
                ml.info.replace_borrowed(self.ledger, context);
                true
            }
            Place::Bookies(copy) => ml.info.record_copy(self.ledger, copy),
        };
        ml.update_view();
        is_recorded
    }
}

/// A new ledger on the bookies for the entries of a borrowed one.
pub struct EmptyCopy {
    original: BorrowedLedger,
    writer: Writer,
}

impl Capture {
    pub fn borrowed_ledgers(&self) -> Vec<BorrowedLedger> {
        let borrowed = self.record.list.iter().filter(|(_, info)| needs_backup(info));
        borrowed.map(|(id, info)| BorrowedLedger { id, shape: Shape::of(info) }).collect()
    }

    /// Returns the number of bookies that store each entry of a new ledger.
    pub fn write_quorum(&self) -> u32 {
        self.options.write_quorum
    }

    fn own_copy(&self, ledger: LedgerId, place: Place) -> OwnCopy {
        OwnCopy { incarnation: self.record.incarnation, ledger, place }
    }

    #[magnetar_common::boxed]
    pub async fn copy_to_store(
        &self,
        ledger: BorrowedLedger,
        tier: &Tier,
        store: &Store,
    ) -> Result<OwnCopy, ImageError> {
        let BorrowedLedger { id, shape } = ledger;
        // The name is new each time, because the objects of an earlier restore may be waiting for their deletion.
        let uuid = (topic_hash(&self.name, self.record.incarnation.as_slice()), self.env.random.next_u64());
        let object =
            ObjectRef { bucket: Some(store.info.bucket.clone()), folder: String::new(), uuid, ledger: id };
        tier.upload(&self.name, &Source::Log(self.reader.clone()), &object, shape, None).await?;
        tier.verify(&object, shape).await?;
        Ok(self.own_copy(id, Place::Objects(object.only_copy(&store.info, self.env.clock.unix_ms()))))
    }

    /// Creates a ledger for a copy. The caller records the returned claim before it fills the ledger, so that an
    /// interrupted copy is deleted by the next one, or with the topic.
    #[magnetar_common::boxed]
    pub async fn begin_copy_to_bookies(
        &self,
        original: BorrowedLedger,
    ) -> Result<(OwnCopy, EmptyCopy), ImageError> {
        let writer = self.env.ledgers.create(self.options.clone()).await?;
        let claim =
            self.own_copy(original.id, Place::Bookies(BookieCopy { id: writer.id(), is_complete: false }));
        Ok((claim, EmptyCopy { original, writer }))
    }

    /// Deletes a ledger whose claim could not be recorded.
    #[magnetar_common::boxed]
    pub async fn abandon(&self, copy: EmptyCopy) -> Result<(), ImageError> {
        Ok(self.env.ledgers.delete(copy.writer.id()).await?)
    }

    #[magnetar_common::boxed]
    pub async fn fill(&self, copy: EmptyCopy, tier: &Tier) -> Result<OwnCopy, ImageError> {
        let EmptyCopy { original, mut writer } = copy;
        let id = writer.id();
        while let Some((next, last)) = missing_entries(&writer, original.shape) {
            let entries = self.reader.read_ledger(original.id, next, last, WRITE_BYTES).await?;
            tier.throttle(entries.iter().map(|(_, entry)| entry.len()).sum()).await;
            write_all(&mut writer, entries).await?;
        }
        writer.close().await?;
        Ok(self.own_copy(original.id, Place::Bookies(BookieCopy { id, is_complete: true })))
    }
}

/// Returns the first and the last entry that a copy of a ledger still lacks.
pub(super) fn missing_entries(copy: &Writer, original: Shape) -> Option<(EntryId, EntryId)> {
    let next = copy.last_add_pushed().map_or(EntryId::ZERO, EntryId::next);
    (next.0 < original.entries).then(|| (next, EntryId(original.entries - 1)))
}

/// Appends entries, and waits until they are confirmed.
pub(super) async fn write_all(writer: &mut Writer, entries: Vec<(EntryId, Bytes)>) -> Result<(), ImageError> {
    for (_, entry) in entries {
        writer.append(entry).map_err(|refused| refused.error)?;
    }
    while writer.last_add_confirmed() < writer.last_add_pushed() {
        if let Event::Failed(error) = writer.next().await {
            return Err(error.into());
        }
    }
    Ok(())
}
