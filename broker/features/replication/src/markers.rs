//! Encodes and decodes the markers with which clusters exchange the positions of replicated subscriptions. The formats
//! are Apache Pulsar's. This module does no IO.

use std::collections::BTreeMap;

use bytes::Bytes;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use prost::Message;

pub(super) const REQUEST: i32 = 10;
const RESPONSE: i32 = 11;
const UPDATE: i32 = 13;

/// A position in the log of each cluster.
pub(super) type Places = BTreeMap<String, Position>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Marker {
    /// Asks for the position at which this marker is stored.
    Request {
        id: String,
    },
    Response {
        id: String,
        position: Position,
    },
    /// Says that a subscription has acknowledged everything up to these positions. Without any, it says that the
    /// subscription exists.
    Update {
        subscription: String,
        places: Places,
        /// The id of the request that is stored at those positions. Apache Pulsar neither sends nor reads it.
        request: Option<String>,
    },
}

#[derive(Message)]
struct Id {
    #[prost(uint64, required, tag = "1")]
    ledger: u64,
    #[prost(uint64, required, tag = "2")]
    entry: u64,
}

#[derive(Message)]
struct Place {
    #[prost(string, required, tag = "1")]
    cluster: String,
    #[prost(message, required, tag = "2")]
    id: Id,
}

#[derive(Message)]
struct Request {
    #[prost(string, required, tag = "1")]
    id: String,
    #[prost(string, required, tag = "2")]
    source: String,
}

/// A response has the id of its request and one place. An update has the name of its subscription.
#[derive(Message)]
struct WithPlaces {
    #[prost(string, required, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    places: Vec<Place>,
    #[prost(string, optional, tag = "1001")]
    request: Option<String>,
}

fn encode_places<'a>(
    name: &str,
    places: impl IntoIterator<Item = (&'a str, Position)>,
    request: Option<String>,
) -> Vec<u8> {
    let place = |(cluster, position): (&str, Position)| Place {
        cluster: cluster.into(),
        id: Id { ledger: position.ledger_id.0, entry: position.entry_id.0 },
    };
    WithPlaces { name: name.into(), places: places.into_iter().map(place).collect(), request }.encode_to_vec()
}

impl Marker {
    /// Returns the marker's type and its payload, as the cluster `own` sends it.
    pub(super) fn encode(&self, own: &str) -> (i32, Vec<u8>) {
        match self {
            Marker::Request { id } => {
                (REQUEST, Request { id: id.clone(), source: own.into() }.encode_to_vec())
            }
            Marker::Response { id, position } => (RESPONSE, encode_places(id, [(own, *position)], None)),
            Marker::Update { subscription, places, request } => (
                UPDATE,
                encode_places(
                    subscription,
                    places.iter().map(|(cluster, position)| (&**cluster, *position)),
                    request.clone(),
                ),
            ),
        }
    }

    /// Returns `None` for a marker that is malformed or that only its writer needs.
    pub(super) fn decode(kind: i32, payload: Bytes) -> Option<Marker> {
        if kind == REQUEST {
            return Some(Marker::Request { id: Request::decode(payload).ok()?.id });
        }
        let WithPlaces { name, places, request } = WithPlaces::decode(payload).ok()?;
        // Pulsar writes -1 as the entry of an empty ledger, which would otherwise read as the ledger's end.
        let position = |id: Id| {
            Some(Position::new(
                LedgerId::from_wire(id.ledger.cast_signed())?,
                EntryId::from_wire(id.entry.cast_signed())?,
            ))
        };
        let mut places = places.into_iter().filter_map(|place| Some((place.cluster, position(place.id)?)));
        match kind {
            RESPONSE => Some(Marker::Response { id: name, position: places.next()?.1 }),
            UPDATE => Some(Marker::Update { subscription: name, places: places.collect(), request }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_have_the_bytes_of_apache_pulsar() {
        let position = Position::new(LedgerId(5), EntryId(1));
        let update = Marker::Update {
            subscription: "s".into(),
            places: Places::from([("b".into(), position)]),
            request: None,
        };
        assert_eq!(update.encode("a"), (13, b"\x0a\x01s\x12\x09\x0a\x01b\x12\x04\x08\x05\x10\x01".to_vec()));
        for marker in
            [update, Marker::Request { id: "i".into() }, Marker::Response { id: "i".into(), position }]
        {
            let (kind, payload) = marker.encode("a");
            assert_eq!(Marker::decode(kind, payload.into()), Some(marker));
        }
    }
}
