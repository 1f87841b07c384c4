//! Checks a message that a client publishes, routes it, and builds its entry.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use magnetar_broker_core::client::check_entry_size;
use magnetar_broker_metadata::access::user_of;
use magnetar_broker_queue::forms::amqp::{BLIND_KEYS, Message, expiration_ms};
use magnetar_broker_queue::topology::DeclaredQueue;
use magnetar_broker_queue::{Route, names};
use magnetar_broker_topic::meters::Oversized;
use magnetar_proto_amqp::properties::{Properties, Property};
use magnetar_proto_amqp::table;
use magnetar_proto_amqp::{Table, Value};

use crate::exception::{Code, Exception};
use crate::host::Host;
use crate::replies;

/// A message that is ready to go to its queues.
pub(crate) struct Publication {
    pub(crate) message: Message,
    pub(crate) queues: Vec<Arc<DeclaredQueue>>,
    /// The entry, which is empty if there is no queue for it.
    pub(crate) entry: Bytes,
    /// Whether the message is a direct reply to a requester that may still be there.
    pub(crate) is_reply: bool,
}

/// The view of the queues and bindings by which a message may be routed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum View {
    Current,
    /// Any view will do. A client without confirms never resends, so a message that waits is lost if its connection ends.
    LastKnown,
}

impl Publication {
    pub(crate) fn is_routed(&self) -> bool {
        self.is_reply || !self.queues.is_empty()
    }
}

impl Host {
    pub(crate) fn check_body_size(&self, bytes: u64) -> Result<(), Exception> {
        let bytes_max = self.amqp.service.config.amqp_max_message_bytes;
        if bytes > bytes_max as u64 {
            self.note_oversized(usize::try_from(bytes).unwrap_or(usize::MAX));
            return Err(Code::PreconditionFailed.because(format_args!(
                "message size {bytes} is larger than configured max size {bytes_max}"
            )));
        }
        Ok(())
    }

    fn note_oversized(&self, bytes: usize) {
        let service = &self.amqp.service;
        service.note_oversized(Oversized {
            protocol: "amqp",
            subject: &format!("{} in {}", self.peer, self.namespace),
            bytes,
            bytes_max: service.config.amqp_max_message_bytes,
            setting: "--amqp-max-message-size",
        });
    }

    /// Returns the queues for a message, by this broker's copy of the bindings. Waits while that copy may be outdated.
    pub(crate) async fn route(
        &self,
        exchange: &str,
        routing_key: &str,
        properties: &Properties,
        headers: &Table,
    ) -> Result<Route, Exception> {
        if !self.amqp.service.may_route() {
            Box::pin(self.amqp.service.wait_until_routable()).await?;
        }
        self.route_by_copy(exchange, routing_key, properties, headers).await
    }

    /// Returns whether a message names a known queue, so that no binding decides where it goes.
    pub(crate) fn is_addressed_by_name(&self, message: &Message) -> bool {
        message.exchange.is_empty()
            && self.amqp.layer.topology().queue(&self.namespace, &message.routing_key).is_some()
    }

    async fn route_by_copy(
        &self,
        exchange: &str,
        routing_key: &str,
        properties: &Properties,
        headers: &Table,
    ) -> Result<Route, Exception> {
        let found = self.amqp.layer.topology().exchange(&self.namespace, exchange);
        let found = found.ok_or_else(|| names::not_found("exchange", exchange, &self.namespace))?;
        if found.record.internal {
            let described = names::describe("exchange", exchange, &self.namespace);
            return Err(Code::AccessRefused.because(format_args!("cannot publish to internal {described}")));
        }
        let route = self.amqp.layer.route(&self.namespace, found, routing_key, properties, headers).await;
        self.amqp.layer.check_route(&self.namespace, &route)?;
        Ok(route)
    }

    /// Prepares a message. `user` is the name under which the client has logged in, and `reply_address` is that of its
    /// channel. `serial` lets a queue recognise the entry if it is resent. The caller checks the permission for each queue.
    pub(crate) async fn prepare(
        &self,
        mut message: Message,
        serial: u64,
        user: &str,
        reply_address: Option<&str>,
        view: View,
    ) -> Result<Publication, Exception> {
        let refuse = |reason: String| Err(Code::PreconditionFailed.because(reason));
        names::check_short("a routing key", &message.routing_key)?;
        let mut properties = Properties::decode(message.properties.clone())?;
        let mut headers = properties.headers()?;
        let user = user_of(&self.caller).or(self.caller.principal()).unwrap_or(user);
        if let Some(claimed) =
            properties.string(Property::UserId).filter(|claimed| *claimed != user.as_bytes())
        {
            return refuse(format!(
                "user_id property set to '{}' but authenticated user was '{user}'",
                claimed.escape_ascii()
            ));
        }
        if let Some(text) =
            properties.string(Property::Expiration).filter(|text| expiration_ms(text).is_none())
        {
            return refuse(format!(
                "invalid expiration '{}': it must be a whole number of milliseconds",
                text.escape_ascii()
            ));
        }
        if ["CC", "BCC"]
            .iter()
            .any(|name| headers.inner().get(*name).is_some_and(|keys| !matches!(keys, Value::FieldArray(_))))
        {
            return refuse("invalid message: the headers CC and BCC must be arrays".into());
        }
        if view == View::Current && !self.amqp.service.may_route() {
            Box::pin(self.amqp.service.wait_until_routable()).await?;
        }
        let Route { queues, delay_ms, .. } =
            self.route_by_copy(&message.exchange, &message.routing_key, &properties, &headers).await?;
        if properties.string(Property::ReplyTo) == Some(replies::PSEUDO_QUEUE.as_bytes()) {
            let Some(address) = reply_address else {
                return refuse("fast reply consumer does not exist".into());
            };
            properties.set_string(Property::ReplyTo, address)?;
            message.properties = properties.encode();
        }
        let mut blind_keys = None;
        if let Some(keys) = headers.inner().get("BCC") {
            blind_keys = Some(table::value_to_json(keys).to_string());
            let mut visible = headers.inner().clone();
            visible.remove("BCC");
            headers = visible.into();
            properties.set_headers(&headers)?;
            message.properties = properties.encode();
        }
        let key = &message.routing_key;
        let is_reply = message.exchange.is_empty() && replies::is_address(key) && self.amqp.may_reach(key);
        if queues.is_empty() && !is_reply {
            self.amqp.state.unroutable.fetch_add(1, Ordering::Relaxed);
        }
        let entry = if queues.is_empty() {
            Bytes::new()
        } else {
            let own = blind_keys.as_deref().map(|keys| (BLIND_KEYS, keys));
            let now_ms = self.amqp.service.clock.unix_ms();
            message.to_plain_entry(serial, own.as_slice(), &headers, now_ms, delay_ms)
        };
        if let Err(error) = check_entry_size(entry.len(), self.amqp.service.config.amqp_max_message_bytes) {
            self.note_oversized(entry.len());
            return refuse(format!("the message is too large with its stored headers: {error}"));
        }
        Ok(Publication { message, queues, entry, is_reply })
    }
}
