//! Finds the broker on which a queue runs, and opens a link to it.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::calls::RemoteLink;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_core::client::ClientError;

use crate::QueueLayer;
use crate::calls::{self, Answer, Calls};
use crate::contract::{Closed, Command, Event, Resumption, Sink};
use crate::definition::{Home, Queue};
use crate::owner::LocalLink;

pub(super) enum Attachment {
    Local(LocalLink),
    Remote(RemoteLink<Calls>),
}

impl Attachment {
    pub(super) fn send(&self, command: Command) {
        match self {
            Attachment::Local(link) => link.send(command),
            Attachment::Remote(link) => link.send(command),
        }
    }
}

/// Makes one attempt to reach a queue. Only a retry has a delay.
pub(super) async fn attach(
    layer: QueueLayer,
    queue: Arc<Queue>,
    sink: Sink,
    delay: Duration,
    resumption: Resumption,
) -> Result<Attachment, Closed> {
    let is_retry = !delay.is_zero();
    if is_retry {
        layer.service.clock.sleep(delay).await;
    }
    layer.current(&queue).ok_or(Closed::Missing)?;
    let Some(broker) = broker_of(&layer, &queue, is_retry).await? else {
        return Ok(Attachment::Local(layer.attach_here(&queue, sink, resumption)));
    };
    let open = if queue.is_declared() {
        let namespace = queue.namespace().to_string();
        calls::Request::Open { namespace, name: queue.name().into(), id: queue.id(), resumption }
    } else {
        calls::Request::OpenInTopic { topic: queue.topic.to_string(), role: queue.role.clone(), resumption }
    };
    let tunnel = layer.tunnel_to(&broker);
    Ok(Attachment::Remote(tunnel.open_link(open, move |answer| match answer {
        Ok(Answer::OfQueue(event)) => sink.send(event),
        Ok(Answer::Refreshed) => {}
        Err(broken) if broken.is_refused => {
            layer.suspect_broker_of(&queue);
            sink.send(Event::Closed(Closed::Retry(broken.reason)));
        }
        Err(broken) => sink.send(Event::Closed(Closed::Unreachable(broken.reason))),
    })))
}

/// Returns the broker on which a queue runs, or `None` if that is this one.
async fn broker_of(layer: &QueueLayer, queue: &Queue, is_retry: bool) -> Result<Option<Owner>, Closed> {
    let calls = &layer.service.calls;
    let owner = match &queue.home {
        Home::Memory(url) if *url == layer.service.advertised.http_url => return Ok(None),
        Home::Memory(url) => {
            if let Some(broker) = layer.broker_at(url) {
                return Ok(Some(broker));
            }
            // With TLS, brokers do not use the port that is probed, so a firewall may refuse it.
            if layer.service.config.peer_tls.is_none() {
                layer.suspect_broker_of(queue);
            }
            return Err(Closed::Retry(format!("its broker {url} is down")));
        }
        // Only a first attempt trusts the last known owner, because a retry may follow that broker's refusal.
        Home::Topic | Home::AdoptedTopic if is_retry => calls.owner_of(&queue.topic).await,
        Home::Topic | Home::AdoptedTopic => calls.likely_owner_of(&queue.topic).await,
    };
    Ok(owner.map_err(ClientError::from)?)
}
