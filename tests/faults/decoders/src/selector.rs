//! Checks the parsing and the evaluation of selectors in both dialects.
//!
//! Zero bytes divide the input into a selector, followed by the names and values of a message's properties.

use magnetar_broker_message::selector::{Dialect, LENGTH_MAX, Selector};
use magnetar_proto_pulsar::api::{KeyValue, SingleMessageMetadata};

use crate::memory::Meter;

/// The input size that stands for the memory of regular expressions and of built texts, whose limits are fixed.
const BUILDING_BYTES: usize = 32 << 10;

pub(crate) fn check(input: &[u8], meter: &mut Meter) -> bool {
    let input = String::from_utf8_lossy(input);
    let mut parts = input.split('\0');
    let text = parts.next().unwrap_or_default();
    let mut message = SingleMessageMetadata::default();
    while let (Some(key), Some(value)) = (parts.next(), parts.next()) {
        message.properties.push(KeyValue { key: key.into(), value: value.into() });
    }
    let has_regex = ["REGEX", "REPLACE", "SPLIT"].into_iter().any(|name| text.contains(name));
    let parsing_bytes = text.len() + if has_regex { BUILDING_BYTES } else { 0 };
    let selecting_bytes = input.len() + if has_regex || text.contains('+') { BUILDING_BYTES } else { 0 };
    let mut is_accepted = false;
    for dialect in [Dialect::Jms, Dialect::Text] {
        match meter.measure(parsing_bytes, || Selector::parse(text, dialect)) {
            Ok(selector) => {
                let is_selected = meter.measure(selecting_bytes, || selector.selects(&message));
                check_rewritten(text, dialect, &selector, is_selected, &message);
                is_accepted = true;
            }
            Err(error) => {
                assert!(
                    (1..=text.chars().count() + 1).contains(&error.at),
                    "{error} is outside the selector"
                );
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
    let words = text.split(|next: char| !matches!(next, 'a'..='z' | '_' | ':')).next().unwrap_or_default();
    let (options, condition) = text.split_at(words.rfind(':').map_or(0, |colon| colon + 1));
    let negated = format!("{options}NOT ({condition})");
    if text.trim().is_empty() || negated.len() > LENGTH_MAX {
        return;
    }
    match Selector::parse(&negated, dialect) {
        Ok(negated) => {
            assert!(!(is_selected && negated.selects(message)), "a selector and its negation are both true");
            let enclosed = Selector::parse(&format!("{options}({condition})"), dialect);
            assert_eq!(enclosed.as_ref(), Ok(selector), "parentheses changed a selector");
        }
        Err(error) => assert!(error.reason.contains("nested"), "the negation is refused: {error}"),
    }
}
