//! Chooses the one binding of an exchange of the type `x-consistent-hash` that gets a message. No IO.
//!
//! Each binding has a score for the message, and the highest one wins (weighted rendezvous hashing). Adding or removing a
//! binding therefore moves only the keys that it wins or loses. All brokers and releases must compute the same scores.

use magnetar_proto_amqp::properties::{Properties, Property};
use magnetar_proto_amqp::{Table, table};

use crate::topology::{Arguments, BindingRecord};

/// The part of a message that is hashed.
#[derive(Clone, Debug, Default)]
pub(crate) enum Hashed {
    #[default]
    RoutingKey,
    Header(String),
    Property(Property),
}

/// Returns the weight that a binding's key stands for.
pub(crate) fn weight_of(key: &str) -> Option<u32> {
    key.parse().ok().filter(|weight| *weight > 0)
}

/// Computes FNV-1a.
fn hash(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// Mixes all bits, as the last step of SplitMix64 does.
fn mixed(mut bits: u64) -> u64 {
    bits = (bits ^ bits >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ bits >> 31
}

impl Hashed {
    pub(crate) fn parse(arguments: &Arguments) -> Result<Hashed, &'static str> {
        let text = |name: &str| arguments.get(name).map(|value| value.as_str());
        Ok(match (text("hash-header"), text("hash-property")) {
            (None, None) => Hashed::RoutingKey,
            (Some(Some(header)), None) => Hashed::Header(header.into()),
            (None, Some(Some("message_id"))) => Hashed::Property(Property::MessageId),
            (None, Some(Some("correlation_id"))) => Hashed::Property(Property::CorrelationId),
            (None, Some(Some("timestamp"))) => Hashed::Property(Property::Timestamp),
            _ => {
                return Err(
                    "the exchange can have a hash-header, or the hash-property message_id, correlation_id or timestamp",
                );
            }
        })
    }

    /// Returns the hash of a message. All messages that lack the hashed part have the same one.
    pub(super) fn of(&self, routing_key: &str, properties: &Properties, headers: &Table) -> u64 {
        match self {
            Hashed::RoutingKey => hash(routing_key.as_bytes()),
            Hashed::Header(name) => {
                let value = headers.inner().get(name.as_str()).map(table::value_to_json).unwrap_or_default();
                hash(value.to_string().as_bytes())
            }
            Hashed::Property(Property::Timestamp) => properties.number(Property::Timestamp).unwrap_or(0),
            Hashed::Property(property) => hash(properties.string(*property).unwrap_or_default()),
        }
    }
}

pub(super) fn score(message: u64, record: &BindingRecord) -> f64 {
    let bits = mixed(mixed(message) ^ hash(record.destination.kind_and_name().1.as_bytes()));
    let fraction = ((bits >> 12) as f64 + 0.5) / (1_u64 << 52) as f64;
    f64::from(weight_of(&record.binding.key).unwrap_or(0)) / -fraction.ln()
}
