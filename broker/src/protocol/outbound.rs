//! Provides the send queue to one client, which counts its bytes and is drained by one writer task.

pub use magnetar_broker_pulsar::outbound::{
    ClientInfo, ConnectionId, HARD_CAP_BYTES, HIGH_WATER_BYTES, LOW_WATER_BYTES,
};

pub use crate::frozen::{Connection, Outbound};
