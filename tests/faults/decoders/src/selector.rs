//! Checks the parsing and the evaluation of selectors in both dialects.
//!
//! Zero bytes divide the input into a selector, followed by the names and values of a message's properties.

use magnetar_broker_message::selector::{Dialect, LENGTH_MAX, Selector};
use magnetar_proto_pulsar::api::{KeyValue, SingleMessageMetadata};

use crate::memory::Meter;

pub(crate) fn check(input: &[u8], meter: &mut Meter) -> bool {
    let input = String::from_utf8_lossy(input);
    let mut parts = input.split('\0');
    let text = parts.next().unwrap_or_default();
    let mut message = SingleMessageMetadata::default();
    while let (Some(key), Some(value)) = (parts.next(), parts.next()) {
        message.properties.push(KeyValue { key: key.into(), value: value.into() });
    }
    let mut is_accepted = false;
    for dialect in [Dialect::Jms, Dialect::Text] {
        match meter.measure(text.len(), || Selector::parse(text, dialect)) {
            Ok(selector) => {
                let is_selected = meter.measure(input.len(), || selector.selects(&message));
                check_rewritten(text, dialect, &selector, is_selected, &message);
                is_accepted = true;
            }
            Err(error) => {
                assert!(
                    (1..=text.chars().count() + 1).contains(&error.at),
                    "{error} is outside the selector"
                );
                assert!(!is_accepted, "only JMS accepts the selector: {error}");
            }
        }
    }
    is_accepted
}

/// Checks the selector in parentheses and negated. This takes the place of a round trip, as there is no encoder.
fn check_rewritten(
    text: &str,
    dialect: Dialect,
    selector: &Selector,
    is_selected: bool,
    message: &SingleMessageMetadata,
) {
    let negated = format!("NOT ({text})");
    if text.trim().is_empty() || negated.len() > LENGTH_MAX {
        return;
    }
    match Selector::parse(&negated, dialect) {
        Ok(negated) => {
            assert!(!(is_selected && negated.selects(message)), "a selector and its negation are both true");
            let enclosed = Selector::parse(&format!("({text})"), dialect);
            assert_eq!(enclosed.as_ref(), Ok(selector), "parentheses changed a selector");
        }
        Err(error) => assert!(error.reason.contains("nested"), "the negation is refused: {error}"),
    }
}
