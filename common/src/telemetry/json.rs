//! Formats log events as JSON, one object on each line.

use std::fmt;

use serde_json::{Map, Value, json};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

/// The JSON format. Unlike that of `tracing-subscriber`, it also escapes the characters that control a terminal but
/// are legal in JSON.
pub(super) struct Json;

impl<S, N> FormatEvent<S, N> for Json
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let spans = context.event_scope().into_iter().flat_map(|scope| scope.from_root()).map(|span| {
            let fields = span.extensions().get::<FormattedFields<N>>().map(ToString::to_string);
            format!("{}{{{}}}", span.name(), fields.unwrap_or_default())
        });
        let spans = Vec::from_iter(spans);
        if !spans.is_empty() {
            fields.0.insert("spans".into(), spans.into());
        }
        writeln!(out, "{}", line(event.metadata().level().as_str(), event.metadata().target(), fields.0))
    }
}

/// Returns one log line. `fields` may include the message.
pub(super) fn line(level: &str, target: &str, mut fields: Map<String, Value>) -> String {
    let mut timestamp = String::new();
    // Writing to a string cannot fail.
    _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    let message = fields.remove("message").unwrap_or_else(|| "".into());
    let object = json!({ "timestamp": timestamp, "level": level, "target": target, "message": message, "fields": fields });
    crate::text::for_terminal(object.to_string().as_bytes())
}

#[derive(Default)]
struct Fields(Map<String, Value>);

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().into(), value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.insert(field.name().into(), value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.0.insert(field.name().into(), value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.0.insert(field.name().into(), value.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_survives_on_one_line_that_cannot_control_a_terminal() {
        let text = "a\n\"\u{1b}[2J\u{9b}\u{7f}\u{202e}é";
        let line = line(
            "INFO",
            "audit",
            Map::from_iter([("message".into(), text.into()), ("role".into(), text.into())]),
        );
        assert_eq!(crate::text::printable(&line), line);
        let parsed: Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&parsed["message"], &parsed["fields"]["role"]), (&json!(text), &json!(text)));
    }
}
