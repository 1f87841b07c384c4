//! Captures a managed ledger and its cursors at one moment, and copies the ledgers into a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_ledger::LedgerOptions;
use magnetar_proto_base::ids::LedgerId;

use super::config::MlEnv;
use super::error::MlError;
use super::image::{AttachedLedger, BACKUP_LEDGERS, CursorImage, ImageError, LEDGERS_AT_A_TIME, TopicImage};
use super::info::Record;
use super::ledger_list::LedgerState;
use super::reader::MlReader;
use super::shell::ManagedLedger;
use super::tail::{Tail, entries_of};
use crate::cursor::{Snapshot, encode_snapshot};
use crate::offload::{ObjectRef, Shape, Source, Store, Tier, is_borrowed, topic_hash};

/// The state of a managed ledger at one moment. Its owner deletes no ledger until the capture is dropped.
pub struct Capture {
    pub(super) env: MlEnv,
    pub(super) name: String,
    /// The options of the topic's next ledger.
    pub(super) options: LedgerOptions,
    pub(super) record: Record,
    /// The ledger that was open. The record lists it as closed after its last entry at that moment.
    open: Option<LedgerId>,
    cursors: Vec<CursorImage>,
    pub(super) reader: MlReader,
    _token: Arc<()>,
}

/// The copying of one topic's ledgers into a backup.
struct Copier<'a> {
    name: &'a str,
    tier: &'a Tier,
    store: &'a Store,
    upper: u64,
    folder: String,
    /// The objects that earlier backups have written for the topic.
    existing: BTreeSet<String>,
    progress: &'a (dyn Fn(u64, bool) + Sync),
}

impl ManagedLedger {
    /// Waits until all appended entries are confirmed, and captures the log. The caller adds the cursors before it
    /// handles any other event, so that none is ahead of the log. Cancel-safe.
    #[magnetar_common::boxed]
    pub async fn capture(&mut self) -> Result<Capture, MlError> {
        self.quiesce().await?;
        Ok(self.capture_quiet())
    }

    pub(super) fn capture_quiet(&self) -> Capture {
        let mut record = Record { unused: None, ..self.info.record().clone() };
        record.list.set_resumable(None);
        let mut open = None;
        if let Tail::Writing { writer, .. } = &self.tail {
            let entries = entries_of(writer);
            let size = writer.length();
            let closed_at_ms = self.env.clock.unix_ms();
            if entries == 0 {
                record.list.remove(writer.id());
            } else {
                record.list.set_state(writer.id(), LedgerState::Closed { entries, size, closed_at_ms });
                open = Some(writer.id());
            }
        }
        Capture {
            env: self.env.clone(),
            name: self.name.clone(),
            options: self.config.ledger_options(&self.name, None),
            record,
            open,
            cursors: Vec::new(),
            reader: self.reader(),
            _token: Arc::clone(&self.captures),
        }
    }

    pub(super) fn is_captured(&self) -> bool {
        Arc::strong_count(&self.captures) > 1
    }
}

impl Capture {
    /// Adds a durable cursor. If the snapshot has a property named `attached`, its value is the id of a closed ledger
    /// that belongs to the cursor.
    pub fn add_cursor(
        &mut self,
        name: &str,
        snapshot: &Snapshot,
        properties: BTreeMap<String, String>,
        attached: Option<&str>,
    ) {
        let attached = snapshot.properties.iter().find(|(key, _)| Some(key.as_str()) == attached);
        let attached = attached.and_then(|(key, id)| {
            Some(AttachedLedger {
                property: key.clone(),
                id: LedgerId::from_wire(*id)?.0,
                ..Default::default()
            })
        });
        self.cursors.push(CursorImage {
            name: name.to_owned(),
            state: encode_snapshot(snapshot),
            properties,
            attached,
        });
    }

    /// Sets or removes a property in the captured record only.
    pub fn set_property(&mut self, key: &str, value: Option<String>) {
        self.record.properties.remove(key);
        self.record.properties.extend(value.map(|value| (key.to_owned(), value)));
    }

    pub fn properties(&self) -> &BTreeMap<String, String> {
        &self.record.properties
    }

    /// Returns an image that is only good for [`TopicImage::take_subscriptions`].
    pub fn into_cursors(self) -> TopicImage {
        let record = Record { incarnation: self.record.incarnation, ..Record::default() };
        TopicImage { record: record.encode(), cursors: self.cursors }
    }

    /// Leaves out the ledger that was open, which a later capture would upload again.
    pub fn drop_open_ledger(&mut self) {
        if let Some(open) = self.open.take() {
            self.record.list.remove(open);
        }
    }

    /// Uploads the ledgers that the store's backups do not have yet, and returns the topic's image. Calls `progress` with
    /// the size of each ledger, and with whether it was uploaded.
    #[magnetar_common::boxed]
    pub async fn copy(
        mut self,
        tier: &Tier,
        store: &Store,
        progress: &(dyn Fn(u64, bool) + Sync),
    ) -> Result<TopicImage, ImageError> {
        let upper = topic_hash(&self.name, self.record.incarnation.as_slice());
        let folder = format!("{BACKUP_LEDGERS}{upper:016x}/");
        let existing = store.list(&folder).await?.into_iter().map(|(name, _)| name).collect();
        let copier = Copier { name: &self.name, tier, store, upper, folder, existing, progress };
        let now_ms = self.env.clock.unix_ms();
        // The attached ledgers come first, because the capture does not keep a compaction from replacing them.
        for attached in self.cursors.iter_mut().filter_map(|cursor| cursor.attached.as_mut()) {
            let id = LedgerId(attached.id);
            let metadata = self.env.ledgers.metadata(id).await?;
            let reader = self.env.ledgers.open(id, &self.options.password).await?;
            let shape =
                Shape { entries: reader.last_entry().map_or(0, |last| last.0 + 1), bytes: reader.length() };
            attached.entries = shape.entries;
            attached.bytes = shape.bytes;
            attached.custom = metadata.custom.into_iter().map(|(key, value)| (key, value.to_vec())).collect();
            if shape.entries > 0 {
                let object = copier.object(id, shape, metadata.ctime_ms.unwrap_or(0).cast_unsigned());
                copier.ensure(&object, shape, Source::Bookies(reader)).await?;
                attached.context = Some(object.only_copy(&store.info, now_ms));
            }
        }
        let list = self.record.list.clone();
        let mut objects = Vec::new();
        for (id, info) in list.shared(..) {
            let LedgerState::Closed { entries: 1.., closed_at_ms, .. } = info.state else {
                self.record.list.remove(*id);
                continue;
            };
            let shape = Shape::of(info);
            let borrowed = info.offload.as_ref().filter(|context| is_borrowed(context));
            let borrowed = borrowed.and_then(|context| ObjectRef::of(*id, context));
            // An owner never replaces an entry, so the owner and the shape identify a ledger that has no close time yet.
            let version = if self.open == Some(*id) { self.record.owner } else { closed_at_ms };
            let object = borrowed
                .filter(|object| object.bucket.as_ref() == Some(&store.info.bucket) && copier.has(object))
                .unwrap_or_else(|| copier.object(*id, shape, version));
            let copied = self.record.list.get_mut(*id).expect("the list was copied above");
            copied.offload = Some(object.only_copy(&store.info, now_ms));
            objects.push((object, shape));
        }
        let copier = &copier;
        let reader = &self.reader;
        let ensure = |(object, shape): (ObjectRef, Shape)| async move {
            copier.ensure(&object, shape, Source::Log(reader.clone())).await
        };
        stream::iter(objects).map(ensure).buffer_unordered(LEDGERS_AT_A_TIME).try_collect::<()>().await?;
        Ok(TopicImage { record: self.record.encode(), cursors: self.cursors })
    }
}

impl Copier<'_> {
    /// Names a ledger's objects after its content. A ledger that has grown since a backup gets other objects, even if it
    /// was closed then, so that backup stays whole. `version` distinguishes the ledgers of clusters that were restored
    /// from the same backup, which may have the same id and size.
    fn object(&self, ledger: LedgerId, shape: Shape, version: u64) -> ObjectRef {
        let lower = topic_hash(self.name, &[ledger.0, shape.entries, shape.bytes, version]);
        let bucket = Some(self.store.info.bucket.clone());
        ObjectRef { bucket, folder: self.folder.clone(), uuid: (self.upper, lower), ledger }
    }

    fn has(&self, object: &ObjectRef) -> bool {
        self.existing.contains(&object.data())
            && self.existing.contains(&object.index())
            && !self.existing.contains(&object.damage_notice())
    }

    async fn ensure(&self, object: &ObjectRef, shape: Shape, source: Source) -> Result<(), ImageError> {
        let is_new = !self.has(object);
        if is_new {
            self.tier.upload(self.name, &source, object, shape, None).await?;
            if self.existing.contains(&object.damage_notice()) {
                self.store.delete(&object.damage_notice()).await?;
            }
        }
        (self.progress)(shape.bytes, is_new);
        Ok(())
    }
}
