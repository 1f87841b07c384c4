//! Serves the admin REST API (`/admin/v2`, `/lookup/v2`, `/metrics`) for pulsar-admin, pulsarctl and curl.

pub use magnetar_broker_admin::{HINTS, KafkaGroup};

pub use crate::frozen::router;
