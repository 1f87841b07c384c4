//! Writes the objects of a ledger, verifies them, and finds objects that no record names.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_common::budget::Ticket;
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_ledger::Reader;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadataFormat;
use magnetar_proto_bookkeeper::metadata_format::ledger_metadata_format::{DigestType, Segment, State};

use super::format::{BLOCK_BYTES, Block, BlockWriter, ENTRY_HEADER_BYTES, HEADER_BYTES, Index, Run};
use super::object::{ObjectRef, Shape};
use super::read::{OpenObject, damaged};
use super::store::{Attributes, ObjectError, Store, Upload};
use super::tier::Tier;
use crate::managed_ledger::LedgerInfo;
use crate::managed_ledger::MlReader;

/// Maximum length of the topic's name among an object's attributes, which only people read. S3 allows 2 KB for all of them.
const NAME_ATTRIBUTE_BYTES_MAX: usize = 1_024;

/// Size of each part of an upload but the last. A smaller object is written in one request.
const PART_BYTES: usize = 8 << 20;

/// Size of one read from the bookies. Small reads keep the pauses of other requests short.
const READ_BYTES: usize = 64 << 10;

/// The reader of the ledger that is uploaded.
pub(crate) enum Source {
    /// The ledger is part of a topic's log, in either tier.
    Log(MlReader),
    Bookies(Reader),
}

impl Source {
    async fn read(
        &self,
        ledger: LedgerId,
        first: u64,
        last: u64,
    ) -> Result<Vec<(EntryId, Bytes)>, ObjectError> {
        let first = EntryId(first);
        let last = EntryId(last);
        let read = match self {
            Source::Log(reader) => reader.read_ledger(ledger, first, last, READ_BYTES).await,
            Source::Bookies(reader) => reader.read(first, last, READ_BYTES).await.map_err(Into::into),
        };
        read.map_err(|error| ObjectError::Unavailable(format!("could not read ledger {ledger}: {error}")))
    }
}

/// A data object that is being written.
struct DataWriter<'a> {
    store: &'a Store,
    name: String,
    attributes: Attributes,
    upload: Option<Box<dyn Upload>>,
    part: Vec<Bytes>,
    part_bytes: usize,
    blocks: Vec<Block>,
}

impl DataWriter<'_> {
    async fn push(&mut self, mut block: Bytes, entries: std::ops::Range<u64>) -> Result<(), ObjectError> {
        let offset = self.blocks.last().map_or(0, |last| last.bytes.end);
        self.blocks.push(Block { entries, bytes: offset..offset + block.len() as u64 });
        // Some stores require parts of equal size, so a block may span parts.
        while self.part_bytes + block.len() > PART_BYTES {
            self.part.push(block.split_to(PART_BYTES - std::mem::take(&mut self.part_bytes)));
            let upload = match self.upload.take() {
                Some(upload) => upload,
                None => self.store.begin(&self.name, self.attributes.clone()).await?,
            };
            self.store.add(&mut **self.upload.insert(upload), std::mem::take(&mut self.part)).await?;
        }
        self.part_bytes += block.len();
        self.part.push(block);
        Ok(())
    }

    async fn finish(self) -> Result<Vec<Block>, ObjectError> {
        match self.upload {
            None => self.store.put(&self.name, self.part, self.attributes).await?,
            Some(mut upload) => {
                self.store.add(&mut *upload, self.part).await?;
                self.store.finish(upload).await?;
            }
        }
        Ok(self.blocks)
    }
}

impl Tier {
    /// Writes a ledger's data object, and then its index. Repeating the call writes the same bytes. `created_ms` is the
    /// ledger's creation time, by which [`Self::find`] recognises the objects.
    pub(crate) async fn upload(
        &self,
        managed_ledger: &str,
        source: &Source,
        object: &ObjectRef,
        shape: Shape,
        created_ms: Option<i64>,
    ) -> Result<(), ObjectError> {
        let store = self.store_of(object)?;
        let ledger = object.ledger;
        let _memory = self.reserve(shape).await;
        // Apache Pulsar's reader rejects an object without the format version.
        let attributes = |role: &str| {
            let version = ("s3managedledgeroffloaderformatversion", "1".to_owned());
            let name = &managed_ledger[..managed_ledger.floor_char_boundary(NAME_ATTRIBUTE_BYTES_MAX)];
            vec![version, ("role", role.to_owned()), ("managedledgername", name.to_owned())]
        };
        let mut data = DataWriter {
            store,
            name: object.data(),
            attributes: attributes("data"),
            upload: None,
            part: Vec::new(),
            part_bytes: 0,
            blocks: Vec::new(),
        };
        let capacity = HEADER_BYTES + shape.bytes as usize + ENTRY_HEADER_BYTES * shape.entries as usize;
        let mut block = BlockWriter::new(0, capacity);
        let mut next = 0;
        while next < shape.entries {
            let entries = source.read(ledger, next, shape.entries - 1).await?;
            self.throttle(entries.iter().map(|(_, entry)| entry.len()).sum()).await;
            for (id, entry) in entries {
                assert_eq!(id.0, next, "an object must hold the ledger's entries in order and without gaps");
                if !block.has_room(&entry) {
                    let full = std::mem::replace(&mut block, BlockWriter::new(next, capacity));
                    let entries = full.first()..next;
                    data.push(full.finish(ledger), entries).await?;
                }
                block.push(&entry);
                next += 1;
            }
        }
        let entries = block.first()..next;
        data.push(block.finish(ledger), entries).await?;
        let index = Index {
            blocks: data.finish().await?,
            metadata: metadata(shape, created_ms),
            has_checksums: true,
        };
        crash_points::reached(CrashPoint::DataObjectUploaded).await;
        store.put(&object.index(), vec![index.encode(ledger)], attributes("index")).await
    }

    /// Reads the objects that the record of an offloaded ledger names, and returns whether they have every entry.
    pub async fn has_intact_copy(&self, ledger: LedgerId, info: &LedgerInfo) -> Result<bool, ObjectError> {
        let Some(object) = info.offload.as_ref().and_then(|context| ObjectRef::of(ledger, context)) else {
            return Ok(false);
        };
        match self.verify(&object, Shape::of(info)).await {
            Ok(()) => Ok(true),
            Err(ObjectError::NotFound(_) | ObjectError::Damaged { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reads a ledger's objects completely from the store, and checks all entries.
    pub(crate) async fn verify(&self, object: &ObjectRef, shape: Shape) -> Result<(), ObjectError> {
        let _memory = self.reserve(shape).await;
        let open = OpenObject::open(Arc::clone(self.store_of(object)?), object.clone(), shape).await?;
        if !open.index.has_checksums {
            let mut next = 0;
            while next < shape.entries {
                let run = open.fetch(open.span_before(next)).await?;
                self.throttle(run.bytes_before(run.end())).await;
                next = run.end();
            }
            return Ok(());
        }
        for blocks in open.index.blocks.chunk_by(|one, next| part_of(one) == part_of(next)) {
            let mut bytes = open.get(blocks[0].bytes.start..blocks[blocks.len() - 1].bytes.end).await?;
            for block in blocks {
                let content = bytes.split_to((block.bytes.end - block.bytes.start) as usize);
                self.throttle(content.len()).await;
                let checked = Run::of_block(object.ledger, content, block.entries.clone());
                checked.map_err(|reason| damaged(&object.data(), reason))?;
            }
        }
        Ok(())
    }

    /// Searches all stores for complete objects of a ledger whose record does not name them. `upper` is the upper half
    /// of the UUIDs of the topic's objects. An error means that such objects may exist.
    pub(crate) async fn find(
        &self,
        upper: u64,
        ledger: LedgerId,
        shape: Shape,
        created_ms: Option<i64>,
    ) -> Result<Option<ObjectRef>, ObjectError> {
        let prefix = ObjectRef::prefix(upper);
        let suffix = format!("-ledger-{ledger}-index");
        for store in self.stores() {
            for (name, _) in store.list(&prefix).await? {
                let lower = name.strip_prefix(&prefix).and_then(|rest| rest.strip_suffix(&suffix));
                let Some(Ok(lower)) = lower.map(|lower| u64::from_str_radix(&lower.replace('-', ""), 16))
                else {
                    continue;
                };
                let bucket = Some(store.info.bucket.clone());
                let object = ObjectRef { bucket, folder: String::new(), uuid: (upper, lower), ledger };
                match OpenObject::open(Arc::clone(store), object.clone(), shape).await {
                    Ok(open) if open.index.metadata == metadata(shape, created_ms) => {
                        return Ok(Some(object));
                    }
                    Ok(_) | Err(ObjectError::Damaged { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(None)
    }

    async fn reserve(&self, shape: Shape) -> Ticket {
        self.transfers.acquire((shape.bytes as usize).min(PART_BYTES) + BLOCK_BYTES).await
    }
}

fn part_of(block: &Block) -> u64 {
    block.bytes.start / PART_BYTES as u64
}

/// Returns the ledger metadata for an index. Apache Pulsar's reader requires an ensemble, but does not use it.
fn metadata(shape: Shape, created_ms: Option<i64>) -> LedgerMetadataFormat {
    LedgerMetadataFormat {
        quorum_size: 1,
        ensemble_size: 1,
        ack_quorum_size: Some(1),
        length: shape.bytes.cast_signed(),
        last_entry_id: Some(shape.entries.cast_signed() - 1),
        state: State::Closed as i32,
        segment: vec![Segment { ensemble_member: vec!["offloaded:1".into()], first_entry_id: 0 }],
        digest_type: Some(DigestType::Crc32c as i32),
        ctime: created_ms,
        ..LedgerMetadataFormat::default()
    }
}
