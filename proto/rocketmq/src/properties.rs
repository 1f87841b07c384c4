//! Encodes and decodes the properties of a message, which are `name 01 value 02` one after another.

/// Maximum size of the encoded properties of one message.
pub const BYTES_MAX: usize = i16::MAX as usize;

pub const TAG: &str = "TAGS";
/// The keys by which a message can be found, with spaces between them.
pub const KEYS: &str = "KEYS";
/// The id that the producer has given the message.
pub const ID: &str = "UNIQ_KEY";
/// The key within which messages keep their order.
pub const ORDER_KEY: &str = "__SHARDINGKEY";
pub const DELAY_LEVEL: &str = "DELAY";
pub const DUE_AT_MS: &str = "TIMER_DELIVER_MS";
pub const DELAY_MS: &str = "TIMER_DELAY_MS";
pub const DELAY_SECONDS: &str = "TIMER_DELAY_SEC";
pub const IS_HALF: &str = "TRAN_MSG";
pub const PRODUCER_GROUP: &str = "PGROUP";
pub const FIRST_CHECK_SECONDS: &str = "CHECK_IMMUNITY_TIME_IN_SECONDS";
/// The topic to which a retried message was first sent.
pub const FIRST_TOPIC: &str = "RETRY_TOPIC";
pub const FIRST_ID: &str = "ORIGIN_MESSAGE_ID";
/// The client that waits for a reply to the message.
pub const REQUESTER: &str = "REPLY_TO_CLIENT";
pub const CLUSTER: &str = "CLUSTER";
pub const WAIT: &str = "WAIT";

const SEPARATORS: [char; 2] = ['\u{1}', '\u{2}'];

/// The properties of a message. No name or value has a separator in it. If a name occurs twice, its last value counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Properties(Vec<(String, String)>);

impl Properties {
    /// Skips a property without a name or a value, as RocketMQ does.
    pub fn decode(text: &str) -> Properties {
        let pairs = text.split(SEPARATORS[1]).filter_map(|pair| pair.split_once(SEPARATORS[0]));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    pub fn encode(&self) -> String {
        self.encoded_parts().collect()
    }

    pub(crate) fn encoded_parts(&self) -> impl Iterator<Item = &str> {
        self.0.iter().flat_map(|(name, value)| [name.as_str(), "\u{1}", value.as_str(), "\u{2}"])
    }

    pub fn encoded_bytes(&self) -> usize {
        self.0.iter().map(|(name, value)| name.len() + value.len() + SEPARATORS.len()).sum()
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().rev().find(|(known, _)| known == name).map(|(_, value)| &**value)
    }

    pub fn set(&mut self, name: &str, value: impl ToString) {
        self.remove(name);
        self.extend([(name.to_owned(), value.to_string())]);
    }

    pub fn set_if_missing(&mut self, name: &str, value: impl FnOnce() -> String) {
        if self.get(name).is_none() {
            self.extend([(name.to_owned(), value())]);
        }
    }

    pub fn remove(&mut self, name: &str) -> Option<String> {
        self.0.extract_if(.., |(known, _)| known == name).last().map(|(_, value)| value)
    }

    /// Removes the largest properties until the rest can be encoded. Returns whether it has removed any.
    pub fn shrink_to(&mut self, bytes_max: usize) -> bool {
        let mut bytes = self.encoded_bytes();
        if bytes <= bytes_max {
            return false;
        }
        self.0.sort_by_key(|(name, value)| name.len() + value.len());
        while let Some((name, value)) = self.0.pop_if(|_| bytes > bytes_max) {
            bytes -= name.len() + value.len() + SEPARATORS.len();
        }
        true
    }
}

/// A separator becomes a space, and a property without a name or a value is skipped.
impl Extend<(String, String)> for Properties {
    fn extend<I: IntoIterator<Item = (String, String)>>(&mut self, pairs: I) {
        let clean = |text: String| {
            if text.bytes().any(|byte| matches!(byte, 1 | 2)) { text.replace(SEPARATORS, " ") } else { text }
        };
        let pairs = pairs.into_iter().filter(|(name, value)| !name.is_empty() && !value.is_empty());
        self.0.extend(pairs.map(|(name, value)| (clean(name), clean(value))));
    }
}

impl FromIterator<(String, String)> for Properties {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(pairs: I) -> Self {
        let mut properties = Properties::default();
        properties.extend(pairs);
        properties
    }
}

impl IntoIterator for Properties {
    type Item = (String, String);
    type IntoIter = std::vec::IntoIter<(String, String)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}
