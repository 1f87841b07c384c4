//! The admin REST (`/admin/v2`, `/lookup/v2`, `/metrics`) as pulsar-admin, pulsarctl and curl call it.

pub use magnetar_broker_admin::{HINTS, KafkaGroup, router};
