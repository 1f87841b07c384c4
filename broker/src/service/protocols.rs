//! Lists the broker's wire protocols. A new protocol is added here, and nowhere else in this crate.

use std::sync::Arc;

use magnetar_broker_amqp::{AmqpPorts, AmqpProtocol};
use magnetar_broker_core::protocol::Protocol;
use magnetar_broker_kafka::KafkaProtocol;
use magnetar_broker_pulsar::PulsarProtocol;
use magnetar_broker_rocketmq::{RocketMqProtocol, RocketMqSettings};

/// Returns a new instance of every protocol.
pub(super) fn all(amqp: AmqpPorts, rocketmq: RocketMqSettings) -> Vec<Arc<dyn Protocol>> {
    vec![
        Arc::new(PulsarProtocol),
        Arc::new(KafkaProtocol::default()),
        Arc::new(AmqpProtocol::new(amqp)),
        Arc::new(RocketMqProtocol::new(rocketmq)),
    ]
}
