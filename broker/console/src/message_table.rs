//! Renders messages as a table with one line each. A line expands to the whole message.

use magnetar_broker_admin::browse::{Message, death, own_properties};
use magnetar_broker_message::schemas::Format;
use magnetar_common::text::{from_hex, size};
use magnetar_common::topic_name::TopicName;
use maud::{Markup, html};

use super::json::indented;
use super::parts::time;
use super::visit::PageRequest;

/// Length of a JSON payload up to which it is readable on one line. A longer one is indented.
const LINE_BYTES: usize = 40;
/// Length of the start of a key or a payload in a line. It is more than a screen shows.
const PREVIEW_BYTES: usize = 200;

/// Renders the heading of the columns above a list of [`row`]s.
pub(super) fn table(list: Markup) -> Markup {
    html! {
        div.listing {
            div.columns.muted aria-hidden="true" {
                span { "Time (UTC)" } span.partition { "Partition" } span.offset { "Offset or id" }
                span { "Key" } span { "Value" } span.size { "Size" }
            }
            (list)
        }
    }
}

/// Renders one message as a list item. `replay_from` is the subscription from which the message can be replayed, if any.
pub(super) fn row(
    visit: &PageRequest,
    topic: &TopicName,
    message: &Message,
    replay_from: Option<&str>,
) -> Markup {
    let id = message.id;
    html! {
        li {
            @if replay_from.is_some() { input type="checkbox" name="letter" value=(id) aria-label={ "Choose " (id) }; }
            details {
                summary.columns {
                    (time(&message.time))
                    span.partition { @if let Some(number) = id.partition { (number) } @else { span.muted { "–" } } }
                    span.offset { @if let Some(offset) = message.offset { (offset) } @else { span.muted { (id) } } }
                    span.key { (key(message)) }
                    span.value {
                        @for remark in remarks(message).filter(|remark| *remark != "cut") { span.chip.muted { (remark) } " " }
                        code { bdi { (preview(&message.payload)) } }
                    }
                    span.size.muted { (size(message.size as u64)) }
                    @if let Some(death) = death(&message.properties) { span.state { (death) } }
                }
                div.message { (contents(visit, topic, message, replay_from)) }
            }
        }
    }
}

/// Renders everything that is known about a message.
pub(super) fn contents(
    visit: &PageRequest,
    topic: &TopicName,
    message: &Message,
    replay_from: Option<&str>,
) -> Markup {
    let id = message.id.to_string();
    let link = visit.link(
        "message",
        &[("topic", topic.as_str()), ("id", &id), ("subscription", replay_from.unwrap_or_default())],
    );
    let key = message.key_hex.as_ref().map(|hex| format!("0x{hex}")).or_else(|| message.key.clone());
    html! {
        p.facts {
            span { "id " a href=(link) { (id) } }
            @if let Some(offset) = message.offset { span { "offset " (offset) } }
            @if let Some(key) = &key {
                span { "key " a href=(visit.link("messages", &[("topic", topic.as_str()), ("key", key)])) title="Find the messages with this key" { bdi { (key) } } }
            }
            span { (message.time) }
            span { "producer " bdi { (message.producer) } }
            span { (size(message.size as u64)) }
            @for remark in remarks(message) { em { (remark) } }
        }
        p.facts { @for (name, value) in own_properties(&message.properties) { bdi.chip { (name) "=" (value) } } }
        // Browsers drop the first newline in a `pre` element, so one is added to preserve the payload's own.
        pre { "\n" @if message.payload.len() > LINE_BYTES { (indented(&message.payload)) } @else { (message.payload) } }
    }
}

fn remarks(message: &Message) -> impl Iterator<Item = &str> {
    let format = match message.format {
        Format::Hex => Some("hex"),
        Format::Null => Some("no value"),
        _ => None,
    };
    format.into_iter().chain(message.note.as_deref())
}

fn preview(text: &str) -> &str {
    &text[..text.floor_char_boundary(PREVIEW_BYTES)]
}

fn key(message: &Message) -> Markup {
    let Some(hex) = &message.key_hex else {
        return html! { @if let Some(key) = &message.key { bdi { (preview(key)) } } };
    };
    let bytes = from_hex(preview(hex)).unwrap_or_default();
    html! {
        @if let Some(number) = integer(&bytes) {
            (number) " " span.chip.muted { "int" (8 * bytes.len()) }
        } @else if 2 * bytes.iter().filter(|byte| byte.is_ascii_graphic()).count() > bytes.len() {
            code { (bytes.escape_ascii()) }
        } @else {
            code { "0x" (preview(hex)) }
        }
    }
}

/// Reads a key as Kafka's `IntegerSerializer` and `LongSerializer` write it.
fn integer(bytes: &[u8]) -> Option<i64> {
    let short = bytes.try_into().map(i32::from_be_bytes).map(i64::from);
    short.or_else(|_| bytes.try_into().map(i64::from_be_bytes)).ok()
}
