//! The key, property and value of a message. They identify the message, and any change to them is noticed.

use bytes::Bytes;
use magnetar_test_history::Message;

/// The name of the Pulsar property or Kafka header that holds [`Content::label`].
pub(crate) const LABEL: &str = "label";

#[derive(Clone)]
pub(crate) struct Content {
    pub(crate) message: Message,
    pub(crate) key: String,
    /// The size of the value. A message without a value is a tombstone.
    pub(crate) size: usize,
}

impl Content {
    pub(crate) fn label(&self) -> String {
        format!("{} {} {} {}", self.message.producer, self.message.number, self.size, self.key)
    }

    /// Returns text that depends on the message.
    pub(crate) fn value(&self) -> Bytes {
        let name = format!("{}.{}-", self.message.producer, self.message.number);
        let repeated = name.repeat(self.size.div_ceil(name.len()));
        Bytes::from(repeated).slice(..self.size)
    }

    /// Returns the message that has exactly this key, label and value, if there is one.
    pub(crate) fn parse(key: &str, label: &str, value: &[u8]) -> Option<Message> {
        let mut fields = label.split(' ');
        let message =
            Message { producer: fields.next()?.parse().ok()?, number: fields.next()?.parse().ok()? };
        let content = Self { message, key: key.into(), size: value.len() };
        (content.label() == label && content.value() == value).then_some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_key_label_or_value_is_no_message() {
        let content = Content { message: Message { producer: 3, number: 7 }, key: "key".into(), size: 20 };
        let label = content.label();
        let value = content.value();
        assert_eq!(Content::parse("key", &label, &value), Some(content.message));
        assert_eq!(Content::parse("other", &label, &value), None);
        assert_eq!(Content::parse("key", &label.replace('7', "8"), &value), None);
        assert_eq!(Content::parse("key", &label, &[]), None);
        for index in 0..value.len() {
            let mut changed = value.to_vec();
            changed[index] ^= 1;
            assert_eq!(Content::parse("key", &label, &changed), None, "byte {index}");
        }
    }
}
