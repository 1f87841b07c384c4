//! Lists and counts RabbitMQ's queues with its management API, which shows messages that AMQP does not. Nothing is changed there.

use std::time::Duration;

use anyhow::{Context, Result};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_tools::admin::Rest;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use super::Listing;
use super::amqp::virtual_host;
use super::endpoint::Endpoint;
use super::outcome::{Backlog, Outcome};

/// Time for which the count of a quorum queue may be out of date. RabbitMQ updates it every 5 s.
const COUNT_AGE_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Management {
    rest: Rest,
    /// The virtual host, as a part of a URL.
    host: String,
}

/// A queue or an exchange. RabbitMQ leaves out the fields that do not apply, and the count of a queue that is unavailable.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Listed {
    name: String,
    r#type: Option<String>,
    exclusive: Option<bool>,
    /// All messages of a queue, with those that clients hold.
    messages: Option<u64>,
}

impl Listed {
    fn is(&self, kind: &str) -> bool {
        self.r#type.as_deref() == Some(kind)
    }
}

impl Management {
    pub(super) fn new(source: &Endpoint, rest: Rest) -> Self {
        Management { rest, host: utf8_percent_encode(&virtual_host(source), NON_ALPHANUMERIC).to_string() }
    }

    async fn get(&self, kind: &str) -> Result<Vec<Listed>> {
        let path = format!("/api/{kind}/{}?disable_stats=true&enable_queue_totals=true", self.host);
        let rest = self.rest.clone();
        tokio::task::spawn_blocking(move || rest.get::<Vec<Listed>>(&path)).await?
    }

    /// Lists the virtual host's queues, except those that belong to one connection.
    pub(super) async fn list(&self) -> Result<Listing> {
        let mut listing = Listing::default();
        for queue in self.get("queues").await.context("cannot list the queues; name them with --queue")? {
            if queue.is("stream") {
                listing.problems.push(format!("the stream {} cannot be moved", queue.name));
            } else if queue.exclusive != Some(true) {
                listing.backlogs.insert(Backlog::Amqp(queue.name));
            }
        }
        for exchange in self.get("exchanges").await.context("cannot list the exchanges")? {
            if exchange.is("x-delayed-message") {
                listing.problems.push(format!(
                    "the exchange {} may hold delayed messages, which cannot be listed; delete it when all were due",
                    exchange.name
                ));
            }
        }
        Ok(listing)
    }

    /// Adds a problem for each queue that seemed to be empty, but has messages by the API's count. With `covers_all`, that
    /// includes the queues that were not moved.
    pub(super) async fn verify(&self, outcome: &mut Outcome, covers_all: bool) {
        let queues = match self.doubtful_queues(outcome, covers_all).await {
            Ok(queues) => queues,
            Err(error) => {
                outcome.problems.insert(format!("cannot count the messages that are left: {error:#}"));
                return;
            }
        };
        for queue in queues {
            let problem = match (queue.messages, queue.exclusive) {
                (None, _) => "the management API has no count for it",
                (_, Some(true)) => "it is exclusive, so only its own client can take the messages",
                _ => "the management API counts messages; a client may hold them, or they wait for a retry",
            };
            let row = outcome.rows.entry(Backlog::Amqp(queue.name)).or_default();
            row.left = queue.messages;
            row.problem = Some(problem.into());
        }
    }

    async fn doubtful_queues(&self, outcome: &Outcome, covers_all: bool) -> Result<Vec<Listed>> {
        let clock = SystemClock::default();
        let began = clock.now();
        loop {
            let mut queues = self.get("queues").await?;
            queues.retain(|queue| {
                let row = outcome.rows.get(&Backlog::Amqp(queue.name.clone()));
                let seems_empty = row.map_or(covers_all && !queue.is("stream"), |row| row.problem.is_none());
                seems_empty && queue.messages != Some(0)
            });
            // A classic queue is counted at the time of the request.
            if queues.iter().all(|queue| queue.is("classic")) || clock.now() - began >= COUNT_AGE_MAX {
                return Ok(queues);
            }
            clock.sleep(POLL_INTERVAL).await;
        }
    }
}
