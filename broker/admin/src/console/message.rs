//! One message, and the form that publishes a changed copy or replays it.

use axum::http::StatusCode;
use magnetar_broker_core::service::peers::topic_path;
use maud::html;

use super::layout::Content;
use super::messages::{item, replay_path};
use super::parts::topic_head;
use super::visit::{Refusal, Visit};
use crate::browse::{Id, Query};

/// Changed, it still fits into the body of a call.
const PAYLOAD_BYTES_MAX: u64 = 512 << 10;

pub(super) async fn show(visit: Visit) -> Content {
    let topic = visit.topic()?;
    let id: Id = visit.parameter("id").unwrap_or_default().parse().map_err(Refusal::of_input)?;
    let query = Query { from: vec![id], limit: Some(1), cut: Some(PAYLOAD_BYTES_MAX), ..Query::default() };
    let found =
        visit.browse(&id.place(&topic), &query).await?.0.pop().filter(|message| id.covers(message.id));
    let gone = || Refusal {
        status: StatusCode::NOT_FOUND,
        reason: format!("message {id} is not stored, or not any more"),
    };
    let message = found.ok_or_else(gone)?;
    let waits_in = visit.parameter("subscription");
    let (page, action, verb) = match waits_in {
        Some(name) => ("letters", replay_path(&topic, name), "Replay it so"),
        None => ("messages", format!("{}/messages/copy", topic_path(&topic)), "Publish the copy"),
    };
    let back = visit.link(page, &[("topic", topic.as_str()), ("subscription", waits_in.unwrap_or_default())]);
    Ok(html! {
        (topic_head(&visit, &topic, page))
        ol.messages { (item(&visit, &topic, &message, None)) }
        p.muted { "Published by " (message.producer) " at " (message.time) "." }
        @if message.note.is_none() {
            form #edit .card action=(action) data-id=(message.id) data-back=(back) data-replays[waits_in.is_some()] {
                h2 { "Edit" }
                label { "Key" input name="key" value=[&message.key]; }
                label { "Payload" textarea name="payload" rows="8" spellcheck="false" { "\n" (message.payload) } }
                p { button { (verb) } }
            }
        }
    })
}
