//! Parses and formats the query of `GET …/messages`, which selects the messages to return.

use std::fmt;
use std::time::UNIX_EPOCH;

use magnetar_broker_message::selector::{Dialect, Selector, SelectorError};
use magnetar_common::text::did_you_mean;
use magnetar_common::topic_name::encode;

use super::Id;

/// Maximum value of `last`. It is limited because the starting position is found by reading entries backwards
/// one at a time.
const LAST_MAX: u64 = 1_000;
const CONDITIONS_MAX: usize = 16;
const NAMES: [&str; 13] = [
    "from",
    "since",
    "last",
    "subscription",
    "key",
    "grep",
    "where",
    "selector",
    "limit",
    "seconds",
    "follow",
    "cut",
    "hex",
];

/// The filters and limits of a message search. The search starts at the latest of `from`, `since` and `last`,
/// and a message must match every filter.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Query {
    /// The starting ids, one per partition. With a single id and no `since`, the other partitions start at
    /// that message's publish time.
    pub from: Vec<Id>,
    /// The starting time, relative or absolute: `24h`, `2026-01-31`, `2026-01-31T08:15:00Z`.
    pub since: Option<String>,
    /// Starts the search this many messages before the end of each partition.
    pub last: Option<u64>,
    /// Restricts the search to messages that this subscription has not acknowledged.
    pub subscription: Option<String>,
    pub key: Option<String>,
    /// Text that must occur in the displayed payload, the key or a property value.
    pub grep: Option<String>,
    /// Conditions of the form `NAME=VALUE`, where `NAME` is a property or a payload field such as
    /// `customer.id`. A condition without a name is a selector; see [`Self::with_selector`].
    pub conditions: Vec<String>,
    /// Maximum number of messages to return. `seconds` limits the duration of the search in the same way.
    pub limit: Option<u64>,
    pub seconds: Option<u64>,
    /// Whether to keep waiting for new messages at the end of the topic.
    pub follow: bool,
    /// Number of bytes after which payloads are truncated.
    pub cut: Option<u64>,
    /// Whether to return payloads as hex instead of decoding them. With `follow`, the search then waits for the outcome of
    /// each open transaction.
    pub hex: bool,
    /// Approximate size limit of a page in bytes. Used only in requests between brokers.
    pub page_bytes: Option<u64>,
}

/// The reason why the query parameters of a message search are invalid.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("{name} must be a whole number, not {value:?}")]
    NotANumber { name: String, value: String },
    #[error("{name} must be true or false, not {value:?}")]
    NotABoolean { name: String, value: String },
    /// `from` is not a message id. The value is the message of the id parser.
    #[error("{0}")]
    InvalidId(String),
    #[error("{0:?} is not a condition; write NAME=VALUE, e.g. region=eu")]
    InvalidCondition(String),
    #[error("{0:?} is not a time; write 24h, 2026-01-31 or 2026-01-31T08:15:00Z (UTC)")]
    InvalidTime(String),
    #[error("there is no parameter {name:?}; {hint}")]
    UnknownParameter { name: String, hint: String },
    #[error("last must be at most {LAST_MAX}; for more messages use since")]
    LastTooLarge,
    #[error("a search may have at most {CONDITIONS_MAX} conditions")]
    TooManyConditions,
    #[error(transparent)]
    Selector(#[from] SelectorError),
}

impl Query {
    /// Parses query parameters. An empty value counts as unset, because HTML forms submit unfilled fields.
    pub fn parse(pairs: Vec<(String, String)>) -> Result<Query, QueryError> {
        let mut query = Query::default();
        for (name, value) in pairs.into_iter().filter(|(_, value)| !value.is_empty()) {
            let number = || {
                value
                    .parse()
                    .map(Some)
                    .map_err(|_| QueryError::NotANumber { name: name.clone(), value: value.clone() })
            };
            let flag = || {
                value
                    .parse()
                    .map_err(|_| QueryError::NotABoolean { name: name.clone(), value: value.clone() })
            };
            match name.as_str() {
                "from" => query.from.push(value.parse().map_err(QueryError::InvalidId)?),
                "since" => query.since = Some(value),
                "last" => query.last = number()?,
                "subscription" => query.subscription = Some(value),
                "key" => query.key = Some(value),
                "grep" => query.grep = Some(value),
                "where" if value.contains('=') => query.conditions.push(value),
                "where" => return Err(QueryError::InvalidCondition(value)),
                "selector" => query = query.with_selector(&value),
                "limit" => query.limit = number()?,
                "seconds" => query.seconds = number()?,
                "follow" => query.follow = flag()?,
                "cut" => query.cut = number()?,
                "pageBytes" => query.page_bytes = number()?,
                "hex" => query.hex = flag()?,
                // Brokers add this parameter to their redirects.
                "authoritative" => {}
                _ => {
                    let hint =
                        did_you_mean(&name, NAMES).unwrap_or_else(|| format!("use {}", NAMES.join(", ")));
                    return Err(QueryError::UnknownParameter { name, hint });
                }
            }
        }
        query.selectors()?;
        if query.last > Some(LAST_MAX) {
            return Err(QueryError::LastTooLarge);
        }
        if query.conditions.len() > CONDITIONS_MAX {
            return Err(QueryError::TooManyConditions);
        }
        Ok(query)
    }

    /// Adds a selector on the properties, such as `region = 'eu' AND amount > 100`.
    pub fn with_selector(mut self, selector: &str) -> Query {
        self.conditions.push(format!("={selector}"));
        self
    }

    pub(crate) fn selectors(&self) -> Result<Vec<Selector>, SelectorError> {
        self.conditions
            .iter()
            .filter_map(|condition| condition.strip_prefix('='))
            .map(|text| Selector::parse(text, Dialect::Text))
            .collect()
    }

    /// Returns `since` in milliseconds since the Unix epoch.
    pub(crate) fn since_ms(&self, now_ms: u64) -> Result<Option<u64>, QueryError> {
        let Some(text) = &self.since else { return Ok(None) };
        if let Ok(ago) = humantime::parse_duration(text) {
            return Ok(Some(now_ms.saturating_sub(ago.as_millis().try_into().unwrap_or(u64::MAX))));
        }
        let parse = |rest| {
            humantime::parse_rfc3339_weak(&format!("{text}{rest}")).ok()?.duration_since(UNIX_EPOCH).ok()
        };
        let time = ["", ":00", "T00:00:00"].into_iter().find_map(parse);
        let time = time.ok_or_else(|| QueryError::InvalidTime(text.clone()))?;
        Ok(Some(time.as_millis() as u64))
    }
}

/// Formats the query as a URL query string, without the leading `?`.
impl fmt::Display for Query {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts = [
            ("since", &self.since),
            ("subscription", &self.subscription),
            ("key", &self.key),
            ("grep", &self.grep),
        ];
        let numbers = [
            ("last", self.last),
            ("limit", self.limit),
            ("seconds", self.seconds),
            ("cut", self.cut),
            ("pageBytes", self.page_bytes),
        ];
        let flags = [("follow", self.follow), ("hex", self.hex)];
        let mut pairs: Vec<_> = self.from.iter().map(|id| format!("from={id}")).collect();
        pairs.extend(self.conditions.iter().map(|condition| format!("where={}", encode(condition))));
        pairs.extend(
            texts.iter().filter_map(|(name, text)| Some(format!("{name}={}", encode(text.as_ref()?)))),
        );
        pairs.extend(numbers.into_iter().filter_map(|(name, number)| Some(format!("{name}={}", number?))));
        pairs.extend(flags.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| format!("{name}=true")));
        f.write_str(&pairs.join("&"))
    }
}
