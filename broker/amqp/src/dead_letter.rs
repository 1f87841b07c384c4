//! Builds the copy of a message that goes to a dead-letter exchange, with RabbitMQ's `x-death` headers. No IO.

use std::collections::BTreeMap;

use magnetar_proto_amqp::properties::Property;
use magnetar_proto_amqp::{ShortString, Table, Value, table};

use crate::message::Message;
use crate::topology::DeadLetterTarget;

const DEATHS: &str = "x-death";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Rejected,
    Expired,
    MaxLength,
    DeliveryLimit,
}

impl Reason {
    fn name(self) -> &'static str {
        match self {
            Reason::Rejected => "rejected",
            Reason::Expired => "expired",
            Reason::MaxLength => "maxlen",
            Reason::DeliveryLimit => "delivery_limit",
        }
    }
}

pub(crate) struct DeadLetter {
    pub(crate) message: Message,
    pub(crate) headers: Table,
}

fn field<'a>(death: &'a Value, name: &str) -> Option<&'a Value> {
    match death {
        Value::FieldTable(death) => death.inner().get(name),
        _ => None,
    }
}

fn text_of<'a>(death: &'a Value, name: &str) -> Option<&'a str> {
    field(death, name).and_then(table::as_text)
}

fn list<'a>(headers: &'a BTreeMap<ShortString, Value>, name: &str) -> &'a [Value] {
    match headers.get(name) {
        Some(Value::FieldArray(items)) => items.as_slice(),
        _ => &[],
    }
}

impl DeadLetter {
    pub(crate) fn new(
        message: &Message,
        queue: &str,
        reason: Reason,
        target: &DeadLetterTarget,
        now_ms: u64,
    ) -> Self {
        let mut properties = message.decoded_properties();
        let mut headers = properties.headers().unwrap_or_default().inner().clone();
        let mut deaths = list(&headers, DEATHS).to_vec();
        let is_same = |death: &Value| {
            [text_of(death, "queue"), text_of(death, "reason")] == [Some(queue), Some(reason.name())]
        };
        let earlier = deaths.iter().position(is_same).map(|at| deaths.remove(at));
        let count = earlier.as_ref().and_then(|death| table::value_to_json(field(death, "count")?).as_i64());
        let mut death = match earlier {
            Some(Value::FieldTable(death)) => death,
            _ => {
                let keys = [&[table::text(&message.routing_key)], list(&headers, "CC")].concat();
                let mut death = Table::default();
                death.insert("reason".into(), table::text(reason.name()));
                death.insert("queue".into(), table::text(queue));
                death.insert("time".into(), Value::Timestamp(now_ms / 1_000));
                death.insert("exchange".into(), table::text(&message.exchange));
                death.insert("routing-keys".into(), Value::FieldArray(keys.into()));
                if let Some(expiration) = properties.string(Property::Expiration) {
                    death.insert("original-expiration".into(), Value::LongString(expiration.into()));
                }
                death
            }
        };
        death.insert("count".into(), Value::LongLongInt(count.unwrap_or(0).saturating_add(1)));
        deaths.insert(0, Value::FieldTable(death));
        headers.insert(DEATHS.into(), Value::FieldArray(deaths.into()));
        for (name, value) in [("reason", reason.name()), ("queue", queue), ("exchange", &message.exchange)] {
            headers.entry(format!("x-first-death-{name}").into()).or_insert_with(|| table::text(value));
            headers.insert(format!("x-last-death-{name}").into(), table::text(value));
        }
        if target.routing_key.is_some() {
            headers.remove("CC");
        }
        // The message would otherwise expire again in the next queue.
        properties.remove(Property::Expiration);
        let headers = Table::from(headers);
        // Headers that cannot be encoded again stay as they were.
        let _ = properties.set_headers(&headers);
        let message = Message {
            exchange: target.exchange.clone(),
            routing_key: target.routing_key.as_ref().unwrap_or(&message.routing_key).clone(),
            properties: properties.encode(),
            body: message.body.clone(),
        };
        DeadLetter { message, headers }
    }

    /// Returns whether the message has left this queue before, and no consumer has rejected it since. It would then
    /// circle forever.
    pub(crate) fn is_cycle_at(&self, queue: &str) -> bool {
        let deaths = list(self.headers.inner(), DEATHS).iter();
        let mut automatic =
            deaths.take_while(|death| text_of(death, "reason") != Some(Reason::Rejected.name()));
        automatic.any(|death| text_of(death, "queue") == Some(queue))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(deaths: &[(&str, Reason)]) -> DeadLetter {
        let target = DeadLetterTarget { exchange: "x".into(), routing_key: None };
        let first = DeadLetter { message: Message::default(), headers: Table::default() };
        deaths
            .iter()
            .fold(first, |last, (queue, reason)| DeadLetter::new(&last.message, queue, *reason, &target, 0))
    }

    #[test]
    fn a_retry_loop_counts_its_rounds_and_is_no_cycle() {
        let letter = after(&[("work", Reason::Rejected), ("wait", Reason::Expired)].repeat(3));
        let deaths = &table::to_json(&letter.headers)[DEATHS];
        assert_eq!(
            (deaths.as_array().unwrap().len(), &deaths[0]["queue"], &deaths[1]["count"]),
            (2, &"wait".into(), &3.into())
        );
        assert!(!letter.is_cycle_at("work"));
    }

    #[test]
    fn a_loop_without_a_rejection_is_a_cycle() {
        let letter = after(&[("a", Reason::Expired), ("b", Reason::MaxLength)]);
        assert_eq!((letter.is_cycle_at("a"), letter.is_cycle_at("c")), (true, false));
    }
}
