//! Renders the console's page for one message, with the form that publishes or replays an edited copy.

use axum::http::StatusCode;
use magnetar_broker_admin::browse::{Id, Query, death};
use magnetar_broker_cluster::calls::routes::topic_path;
use maud::html;

use super::layout::Content;
use super::message_table::contents;
use super::messages::replay_path;
use super::parts::topic_head;
use super::visit::{PageError, PageRequest};

/// Maximum payload size that is shown for editing. An edited payload of this size still fits into a request
/// body.
const PAYLOAD_BYTES_MAX: u64 = 512 << 10;

pub(super) async fn show(visit: PageRequest) -> Content {
    let topic = visit.topic()?;
    let id: Id = visit.parameter("id").unwrap_or_default().parse().map_err(PageError::bad_request)?;
    let query = Query { from: vec![id], limit: Some(1), cut: Some(PAYLOAD_BYTES_MAX), ..Query::default() };
    let found =
        visit.browse(&id.place(&topic), &query).await?.0.pop().filter(|message| id.covers(message.id));
    let gone = || PageError {
        status: StatusCode::NOT_FOUND,
        reason: format!("message {id} does not exist or has been deleted"),
    };
    let message = found.ok_or_else(gone)?;
    let replay_from = visit.parameter("subscription");
    let (page, action, verb) = match replay_from {
        Some(name) => ("letters", replay_path(&topic, name), "Replay with these changes"),
        None => ("messages", format!("{}/messages/copy", topic_path(&topic)), "Publish the copy"),
    };
    let back =
        visit.link(page, &[("topic", topic.as_str()), ("subscription", replay_from.unwrap_or_default())]);
    Ok(html! {
        (topic_head(&visit, &topic, page))
        section.card.message aria-label="Message" {
            @if let Some(death) = death(&message.properties) { p.state { (death) } }
            (contents(&visit, &topic, &message, replay_from))
        }
        @if message.note.is_none() {
            form #edit .card action=(action) data-id=(message.id) data-back=(back) data-replays[replay_from.is_some()] {
                h2 { "Edit" }
                label { "Key" @if message.key_hex.is_some() { input name="key" placeholder="the same binary key"; } @else { input name="key" value=[&message.key]; } }
                label { "Payload" textarea name="payload" rows="8" spellcheck="false" { "\n" (message.payload) } }
                p { button { (verb) } }
            }
        }
    })
}
