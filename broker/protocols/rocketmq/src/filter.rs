//! Parses and applies a consumer's filter: a list of tags, or a selector. No IO.

use std::borrow::Cow;
use std::collections::BTreeSet;

use magnetar_broker_message::selector::{self, Dialect, Selector, Value};
use magnetar_proto_rocketmq::properties::{self, Properties, TAG};
use serde::{Deserialize, Serialize};

use crate::failure::{Kind, Outcome};

/// The work of a filter after which a pull or a pop ends, and waits for its tenant's next turn.
pub(crate) const STEPS_PER_TURN: usize = 1 << 20;

/// A filter as a client states it. The default selects every message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Expression {
    pub(crate) text: String,
    pub(crate) is_sql: bool,
}

pub(crate) enum Filter<'a> {
    /// An empty set selects every message.
    Tags(BTreeSet<&'a str>),
    Sql(Selector),
}

impl Expression {
    /// `kind` is `TAG`, `SQL92` or missing.
    pub(crate) fn new(text: &str, kind: Option<&str>) -> Outcome<Expression> {
        let is_sql = kind == Some("SQL92");
        // One tag can be as long as all properties of a message.
        let bytes_max = if is_sql { selector::LENGTH_MAX } else { properties::BYTES_MAX };
        if text.len() > bytes_max {
            return Err(
                Kind::InvalidFilter.because(format_args!("a filter must have at most {bytes_max} bytes"))
            );
        }
        Ok(Expression { text: text.to_owned(), is_sql })
    }

    pub(crate) fn parse(&self) -> Outcome<Filter<'_>> {
        if self.is_sql {
            return Selector::parse(&self.text, Dialect::Text)
                .map(Filter::Sql)
                .map_err(|error| Kind::InvalidFilter.because(error));
        }
        let tags =
            self.text.split("||").map(str::trim).filter(|tag| !tag.is_empty() && self.text.trim() != "*");
        Ok(Filter::Tags(tags.collect()))
    }
}

impl Filter<'_> {
    /// Returns whether a message is selected, and adds the work to `steps`.
    pub(crate) fn selects(&self, properties: &Properties, steps: &mut usize) -> bool {
        match self {
            Filter::Tags(tags) => {
                tags.is_empty() || properties.get(TAG).is_some_and(|tag| tags.contains(tag))
            }
            Filter::Sql(selector) => selector.matches_counting(
                |name| properties.get(name).map(|text| Value::Text(Cow::Borrowed(text))),
                steps,
            ),
        }
    }
}
