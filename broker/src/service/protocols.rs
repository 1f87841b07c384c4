//! The list of the broker's wire protocols. A new protocol is added here, and nowhere else in this crate.

use std::sync::Arc;

use crate::broker::protocol::Protocol;
use crate::protocol::PulsarProtocol;
use crate::protocol::kafka::KafkaProtocol;

/// Returns a new instance of every protocol.
pub(super) fn all() -> Vec<Arc<dyn Protocol>> {
    vec![Arc::new(PulsarProtocol), Arc::new(KafkaProtocol::default())]
}
