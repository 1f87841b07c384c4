//! Builds the OpenTelemetry spans of the messages that carry a sampled W3C `traceparent`. No IO.
//!
//! A message gets the span `publish`, below its producer's span, and the spans `store` and `deliver` below that. The id
//! of `publish` is derived from the message, so that a broker can continue the trace without storing anything.

use std::time::Duration;

use magnetar_broker_message::{Expansion, Format, conversion};
use magnetar_broker_topic::meters::{Step, Traced};
use magnetar_common::random::Random;
use magnetar_common::text::from_hex;
use magnetar_proto_base::checksum::murmur3_32;

use super::otlp::{AnyValue, KeyValue, Span, SpanKind};

/// Maximum length of a `tracestate` that is passed on. The W3C requires support for this length.
const TRACE_STATE_BYTES_MAX: usize = 512;

/// The flag of a `traceparent` that asks for the trace to be recorded.
const SAMPLED: u8 = 1;

pub(super) fn attribute(key: &str, value: impl ToString) -> KeyValue {
    KeyValue { key: key.into(), value: AnyValue { string_value: value.to_string() } }
}

/// Returns the trace id and the span id of a valid `traceparent` that is sampled.
fn parse(traceparent: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut parts = str::from_utf8(traceparent).ok()?.split('-');
    let mut next = |bytes: usize| parts.next().filter(|part| part.len() == 2 * bytes).and_then(from_hex);
    let version = next(1)?[0];
    let trace = next(16)?;
    let span = next(8)?;
    let flags = next(1)?[0];
    let is_valid = version != 0xff && (version > 0 || parts.next().is_none());
    let has_ids = [&trace, &span].iter().all(|id| id.iter().any(|byte| *byte != 0));
    (is_valid && has_ids && flags & SAMPLED != 0).then_some((trace, span))
}

/// Returns the spans of one step of an entry. `clock_offset` is the time since 1970 at which the broker's clock was 0.
pub(super) fn of(traced: &Traced, clock_offset: Duration, random: &dyn Random) -> Vec<Span> {
    let Traced { topic, entry, step, ended, .. } = traced;
    let nanos = |time: &Duration| (clock_offset + *time).as_nanos() as u64;
    let new_id = || random.next_u64().max(1).to_be_bytes().to_vec();
    let mut spans = Vec::new();
    for record in conversion::records_within(entry, &mut Expansion::new(Expansion::SMALL_BYTES)) {
        let header = |name: &str| record.headers.iter().rev().find(|(key, _)| key == name)?.1.as_deref();
        let Some((trace_id, producer_span)) = header("traceparent").and_then(parse) else { continue };
        let message_id = format!("{}:{}", entry.position, record.offset_delta);
        let hash = |part: u8| {
            murmur3_32(format!("{part}{producer_span:?}{topic}{message_id}").as_bytes()).to_be_bytes()
        };
        let publish_id = [hash(0), hash(1)].concat();
        let state = header("tracestate").filter(|state| state.len() <= TRACE_STATE_BYTES_MAX);
        let span = |operation: &str, kind: SpanKind, span_id, parent_span_id, start_time_unix_nano| Span {
            trace_id: trace_id.clone(),
            span_id,
            parent_span_id,
            trace_state: String::from_utf8_lossy(state.unwrap_or_default()).into(),
            flags: SAMPLED.into(),
            name: format!("{operation} {topic}"),
            kind: kind as i32,
            start_time_unix_nano,
            end_time_unix_nano: nanos(ended),
            attributes: vec![
                attribute("messaging.system", if entry.format == Format::Kafka { "kafka" } else { "pulsar" }),
                attribute("messaging.operation.name", operation),
                attribute("messaging.destination.name", topic),
                attribute("messaging.message.id", &message_id),
            ],
        };
        match step {
            Step::Published { arrived, appended } => {
                spans.push(span(
                    "publish",
                    SpanKind::Server,
                    publish_id.clone(),
                    producer_span.clone(),
                    nanos(arrived),
                ));
                spans.push(span("store", SpanKind::Internal, new_id(), publish_id, nanos(appended)));
            }
            Step::Delivered { subscription } => {
                // The span shows how long the message has waited for its consumer.
                let stored = entry.time_ms().saturating_mul(1_000_000).min(nanos(ended));
                let mut delivery = span("deliver", SpanKind::Producer, new_id(), publish_id, stored);
                let name = subscription
                    .as_ref()
                    .map(|name| attribute("messaging.destination.subscription.name", name));
                delivery.attributes.extend(name);
                spans.push(delivery);
            }
        }
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_and_sampled_traceparent_is_continued() {
        let trace = "0af7651916cd43dd8448eb211c80319c";
        let span = "b7ad6b7169203331";
        let ids = Some((from_hex(trace).unwrap(), from_hex(span).unwrap()));
        for valid in [
            format!("00-{trace}-{span}-01"),
            format!("00-{trace}-{span}-03"),
            format!("01-{trace}-{span}-01-x"),
        ] {
            assert_eq!(parse(valid.as_bytes()), ids, "{valid}");
        }
        for other in [
            format!("00-{trace}-{span}-00"),
            format!("ff-{trace}-{span}-01"),
            format!("00-{trace}-{span}-01-x"),
            format!("00-{trace}-{}-01", "0".repeat(16)),
            format!("00-{span}-{span}-01"),
            format!("00-{trace}-{span}"),
            format!("00-{trace}-{span}-é"),
        ] {
            assert_eq!(parse(other.as_bytes()), None, "{other}");
        }
    }
}
