//! The way out of the broker to one client: a byte-accounted queue that one writer task drains.

pub use magnetar_broker_pulsar::outbound::{
    ClientInfo, Connection, ConnectionId, HARD_CAP_BYTES, HIGH_WATER_BYTES, LOW_WATER_BYTES, Outbound,
};
