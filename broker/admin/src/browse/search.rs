//! Searches entries to fill one page of messages. A page is limited in both work and size, and may end in the
//! middle of a batch.

use std::borrow::Cow;
use std::ops::Range;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};
use bytes::Bytes;
use magnetar_broker_core::service::inspection::PropertyDecoder;
use magnetar_broker_message::schemas::{Codec, Format};
use magnetar_broker_message::selector::Selector;
use magnetar_broker_topic::timestamp::iso8601;
use magnetar_common::text::{from_hex, hex};
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::message::decode_base64;
use memchr::memmem::Finder;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::unpacked::{SchemaRef, UnpackedEntry, UnpackedMessage};
use super::{Id, Message, Query};

/// Maximum number of bytes that are decompressed and decoded for one page.
const WORK_MAX: usize = 16 << 20;
const MESSAGE_WORK: usize = 100;
const PAGE_BYTES: usize = 512 << 10;
const SCHEMAS_MAX: usize = 16;
/// Maximum number of payload bytes shown per message. Only a compressed message can exceed it. Even in hex,
/// this size fits into a response between brokers.
const SHOWN_BYTES_MAX: usize = 6 << 20;

/// The response to `GET …/messages/page`: the matching messages of one partition and the position to continue
/// from.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Page {
    pub(crate) messages: Vec<Message>,
    /// The id of the first message that was not examined.
    pub(crate) next: Id,
    /// Publish time of the last examined message, in milliseconds since the Unix epoch.
    pub(crate) reached_ms: u64,
    pub(crate) searched: u64,
    pub(crate) entries_left: u64,
    /// The position after the topic's last entry.
    pub(crate) end: Id,
}

pub(crate) struct Search {
    pub(crate) page: Page,
    filter: Filter,
    codecs: Vec<(Option<SchemaRef>, Codec)>,
    /// The highest id in the namespace's schema registry. A payload that begins with a higher one does so by chance.
    pub(crate) last_registered_id: u32,
    pub(crate) decoders: Vec<PropertyDecoder>,
    /// The offset below which messages were deleted for Kafka's clients, although their ledger is still stored.
    pub(crate) first_offset: u64,
    /// Whether the search waits at a message for the outcome of its transaction.
    pub(crate) is_waiting: bool,
    work: usize,
    page_bytes: usize,
}

struct Filter {
    query: Query,
    grep: Option<Finder<'static>>,
    selectors: Vec<Selector>,
    /// Searchers for the wanted key in its stored forms, plain and base64. The list is empty if any key will do.
    key: Vec<Finder<'static>>,
    /// The bytes that a wanted key such as `0x2a00` also stands for.
    key_bytes: Option<Vec<u8>>,
}

impl Search {
    pub(crate) fn new(query: Query, next: Id, end: Id) -> Search {
        let page = Page { messages: Vec::new(), next, reached_ms: 0, searched: 0, entries_left: 0, end };
        let key_bytes = query.key.as_ref().and_then(|key| from_hex(key.strip_prefix("0x")?));
        let mut key = Vec::new();
        for bytes in query.key.iter().map(String::as_bytes).chain(key_bytes.as_deref()) {
            key.push(Finder::new(bytes).into_owned());
            key.push(Finder::new(&BASE64_STANDARD_NO_PAD.encode(bytes)).into_owned());
        }
        let selectors = query.selectors().expect("a parsed query has valid selectors");
        let filter = Filter {
            key,
            key_bytes,
            selectors,
            grep: query.grep.as_ref().map(|text| Finder::new(text).into_owned()),
            query,
        };
        Search {
            page,
            filter,
            codecs: vec![(None, Codec::default())],
            last_registered_id: 0,
            decoders: Vec::new(),
            first_offset: 0,
            is_waiting: false,
            work: 0,
            page_bytes: 0,
        }
    }

    /// Returns the size limit of a page in bytes.
    pub(crate) fn page_bytes_max(&self) -> usize {
        self.filter.query.page_bytes.map_or(PAGE_BYTES, |bytes| (bytes as usize).clamp(1, PAGE_BYTES))
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_waiting
            || self.work >= WORK_MAX
            || self.page_bytes >= self.page_bytes_max()
            || self.codecs.len() > SCHEMAS_MAX
            || self.filter.query.limit.is_some_and(|limit| self.page.messages.len() as u64 >= limit)
    }

    pub(crate) fn add_codec(&mut self, schema: SchemaRef, codec: Codec) {
        self.codecs.push((Some(schema), codec));
    }

    /// Searches the next entry, skipping it if it was already searched. `Err` names a schema that the caller
    /// must supply with [`Self::add_codec`] before passing the entry again.
    pub(crate) fn search_entry(
        &mut self,
        position: Position,
        stored: &Bytes,
        offsets: Option<Range<u64>>,
        state: Option<&str>,
        is_acked: impl Fn(u32) -> bool,
    ) -> Result<(), SchemaRef> {
        let from = self.page.next;
        if position < from.position || self.is_full() {
            return Ok(());
        }
        // A follower of raw payloads could not mark the message as undecided, and would never come back to it.
        if state == Some("uncommitted") && self.filter.query.follow && self.filter.query.hex {
            self.is_waiting = true;
            return Ok(());
        }
        let entry = UnpackedEntry::new(stored);
        let first = from.index.filter(|_| position == from.position && entry.count() > 1).unwrap_or(0);
        // An entry that could not be unpacked, or that compaction has thinned, does not show which offsets its messages have.
        let first_offset =
            offsets.filter(|all| all.end - all.start == u64::from(entry.count())).map(|all| all.start);
        // Marker entries are internal to brokers and are never shown.
        let mut parts = entry.metadata.marker_type.is_none().then(|| entry.parts());
        if self.filter.rules_out(&entry) {
            self.page.searched += u64::from(entry.count().saturating_sub(first));
            self.page.reached_ms = entry.metadata.publish_time;
            parts = None;
        }
        for (index, mut part) in (0..).zip(parts.iter_mut().flatten()).skip(first as usize) {
            self.page.next = Id { position, index: (entry.count() > 1).then_some(index), ..from };
            if self.is_full() {
                return Ok(());
            }
            if !is_acked(index) && !part.metadata.compacted_out() {
                for decode in &self.decoders {
                    decode(&mut part.metadata.properties);
                }
                self.search_message(
                    &entry,
                    &part,
                    first_offset.map(|first| first + u64::from(index)),
                    state,
                )?;
                self.page.searched += 1;
            }
            self.page.reached_ms = entry.metadata.publish_time;
            self.work += MESSAGE_WORK;
        }
        self.work += stored.len().max(entry.metadata.uncompressed_size() as usize);
        self.page.next =
            Id { position: Position::new(position.ledger_id, position.entry_id.next()), index: None, ..from };
        Ok(())
    }

    fn search_message(
        &mut self,
        entry: &UnpackedEntry,
        part: &UnpackedMessage,
        offset: Option<u64>,
        state: Option<&str>,
    ) -> Result<(), SchemaRef> {
        if !self.filter.has_key(part) {
            return Ok(());
        }
        let is_known = |schema: &SchemaRef| !matches!(schema, SchemaRef::Registered(id) if *id > self.last_registered_id);
        let schema = entry.schema_of(part).filter(is_known);
        let Some((_, codec)) = self.codecs.iter().find(|(known, _)| *known == schema) else {
            return schema.map_or(Ok(()), Err);
        };
        let bytes = &part.payload[..part.payload.len().min(SHOWN_BYTES_MAX)];
        let shown = codec.decodes().then(|| codec.show(bytes, &mut self.work));
        let searched = match &shown {
            Some((Format::Decoded, json)) => json.as_bytes(),
            _ => &part.payload,
        };
        if !self.filter.has_text(part, searched) || !self.filter.has_values(part, searched) {
            return Ok(());
        }
        let (format, text) = match shown {
            _ if part.metadata.null_value() => (Format::Null, "".into()),
            _ if self.filter.query.hex => (Format::Hex, hex(bytes).into()),
            shown => shown.unwrap_or_else(|| codec.show(bytes, &mut self.work)),
        };
        let end = self.filter.query.cut.map_or(text.len(), |cut| text.floor_char_boundary(cut as usize));
        let is_cut = end < text.len() || bytes.len() < part.payload.len();
        let state =
            if offset.is_some_and(|offset| offset < self.first_offset) { Some("deleted") } else { state };
        let message = Message {
            id: self.page.next,
            offset,
            time: iso8601(entry.metadata.publish_time),
            key: key(part).map(Cow::into_owned),
            key_hex: binary_key(part).map(|bytes| hex(&bytes)),
            properties: part
                .metadata
                .properties
                .iter()
                .map(|pair| (pair.key.clone(), pair.value.clone()))
                .collect(),
            producer: entry.metadata.producer_name.clone(),
            size: part.payload.len(),
            format,
            payload: text[..end].to_owned(),
            note: with_state(part.note.or(is_cut.then_some("cut")), state),
        };
        self.page_bytes += message.cost();
        self.page.messages.push(message);
        Ok(())
    }
}

/// Returns a message's key for display. A binary key is stored in base64 and is decoded if it is printable
/// text.
fn key(part: &UnpackedMessage) -> Option<Cow<'_, str>> {
    let stored = part.metadata.partition_key.as_deref()?;
    if part.metadata.partition_key_b64_encoded()
        && let Some(bytes) = decode_base64(stored.as_bytes())
        && let Ok(text) = String::from_utf8(bytes.into())
        && !text.contains(char::is_control)
    {
        return Some(text.into());
    }
    Some(stored.into())
}

/// Returns the bytes of a key that is not printable text.
fn binary_key(part: &UnpackedMessage) -> Option<Cow<'_, [u8]>> {
    let mut bytes = Cow::from(part.metadata.partition_key.as_deref()?.as_bytes());
    if part.metadata.partition_key_b64_encoded() {
        bytes = Vec::from(decode_base64(&bytes)?).into();
    }
    let is_text = str::from_utf8(&bytes).is_ok_and(|text| !text.contains(char::is_control));
    (!is_text).then_some(bytes)
}

impl Filter {
    /// Returns whether a batch cannot contain the wanted key, which avoids unpacking most batches.
    fn rules_out(&self, entry: &UnpackedEntry) -> bool {
        entry.count() > 1
            && !self.key.is_empty()
            && self.key.iter().all(|form| form.find(&entry.payload).is_none())
    }

    fn has_key(&self, part: &UnpackedMessage) -> bool {
        self.query.key.as_deref().is_none_or(|wanted| key(part).as_deref() == Some(wanted))
            || self.key_bytes.as_deref().is_some_and(|wanted| binary_key(part).as_deref() == Some(wanted))
    }

    fn has_text(&self, part: &UnpackedMessage, payload: &[u8]) -> bool {
        let Some(grep) = &self.grep else { return true };
        let is_in = |text: &str| grep.find(text.as_bytes()).is_some();
        grep.find(payload).is_some()
            || key(part).is_some_and(|key| is_in(&key))
            || part.metadata.properties.iter().any(|pair| is_in(&pair.value))
    }

    fn has_values(&self, part: &UnpackedMessage, payload: &[u8]) -> bool {
        let mut conditions = self.query.conditions.iter().filter_map(|condition| condition.split_once('='));
        self.selectors.iter().all(|selector| selector.selects(&part.metadata))
            && conditions.all(|(name, wanted)| {
                name.is_empty() || part.property(name) == Some(wanted) || has_field(payload, name, wanted)
            })
    }
}

fn has_field(json: &[u8], path: &str, wanted: &str) -> bool {
    let Ok(json) = str::from_utf8(json) else { return false };
    // A substring check avoids parsing most payloads.
    if json.len() > SHOWN_BYTES_MAX || !(json.contains(wanted) || json.contains('\\')) {
        return false;
    }
    let Ok(root) = serde_json::from_str::<Value>(json) else { return false };
    let found = path
        .split('.')
        .try_fold(&root, |value, name| value.get(name).or_else(|| value.get(name.parse::<usize>().ok()?)));
    match root.get(path).or(found) {
        Some(Value::String(text)) => text == wanted,
        found => found.is_some() && found == wanted.parse::<Value>().ok().as_ref(),
    }
}

/// Adds the state of a message's transaction to its note.
fn with_state(note: Option<&str>, state: Option<&str>) -> Option<String> {
    let parts = Vec::from_iter(state.into_iter().chain(note));
    (!parts.is_empty()).then(|| parts.join(", "))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use magnetar_proto_pulsar::{api, batch, entry};

    use super::*;

    fn batch_of(texts: &[&str], claimed: i32) -> Bytes {
        let mut payload = BytesMut::new();
        batch::encode(texts.iter().map(|text| (Default::default(), text.as_bytes())), &mut payload);
        entry::build(
            &api::MessageMetadata { num_messages_in_batch: Some(claimed), ..Default::default() },
            &payload,
        )
    }

    fn page(query: Query, from: &str, stored: &Bytes) -> Page {
        let from: Id = from.parse().unwrap();
        let mut search = Search::new(query, from, from);
        search.search_entry(from.position, stored, None, None, |_| false).unwrap();
        search.page
    }

    #[test]
    fn the_next_page_goes_on_within_the_batch() {
        let stored = batch_of(&["a", "b", "c"], 3);
        let two = Query { limit: Some(2), ..Query::default() };
        for (from, texts, next) in [("1:0", "ab", "1:0:-1:2"), ("1:0:-1:2", "c", "1:1")] {
            let page = page(two.clone(), from, &stored);
            let found: String = page.messages.into_iter().map(|message| message.payload).collect();
            assert_eq!((&*found, &*page.next.to_string()), (texts, next));
        }
    }

    #[test]
    fn a_follower_of_raw_payloads_waits_at_an_open_transaction() {
        let from: Id = "1:0".parse().unwrap();
        let mut search = Search::new(Query { follow: true, hex: true, ..Query::default() }, from, from);
        for (id, state) in [("1:0", None), ("1:1", Some("uncommitted")), ("1:2", None)] {
            let position = id.parse::<Id>().unwrap().position;
            search.search_entry(position, &batch_of(&["a"], 1), None, state, |_| false).unwrap();
        }
        assert_eq!((search.page.messages.len(), &*search.page.next.to_string()), (1, "1:1"));
    }

    #[test]
    fn a_batch_with_too_high_a_count_shows_its_messages_and_a_note() {
        let found = page(Query::default(), "1:0", &batch_of(&["a"], i32::MAX)).messages;
        assert_eq!(
            found.iter().map(|message| message.note.as_deref()).collect::<Vec<_>>(),
            [None, Some("damaged")]
        );
    }

    #[test]
    fn a_field_is_found_by_its_path_and_its_whole_value() {
        let json = br#"{"a":{"b":[12,"\u00e9"]},"x.y":true}"#;
        for (path, wanted, is_there) in [
            ("a.b.0", "12", true),
            ("a.b.0", "1", false),
            ("a.b.1", "é", true),
            ("x.y", "true", true),
            ("b", "a", false),
        ] {
            assert_eq!(has_field(json, path, wanted), is_there, "{path}={wanted}");
        }
    }

    #[test]
    fn a_key_of_bytes_is_found_by_its_text() {
        let keyed = |key: &str| api::SingleMessageMetadata {
            partition_key: Some(key.into()),
            partition_key_b64_encoded: Some(true),
            ..Default::default()
        };
        let mut payload = BytesMut::new();
        batch::encode([(keyed("Ym9i"), &b"1"[..]), (keyed("YW5uYQ=="), b"2")], &mut payload);
        let stored = entry::build(
            &api::MessageMetadata { num_messages_in_batch: Some(2), ..Default::default() },
            &payload,
        );
        let found = page(Query { key: Some("anna".into()), ..Query::default() }, "1:0", &stored).messages;
        assert_eq!(found.iter().map(|message| &message.payload).collect::<Vec<_>>(), ["2"]);
    }
}
