//! Lists the broker's wire protocols. A new protocol is added here, and nowhere else in this crate.

use std::sync::Arc;

use magnetar_broker_amqp::{AmqpPorts, AmqpProtocol};
use magnetar_broker_core::protocol::Protocol;
use magnetar_broker_kafka::{KafkaConfig, KafkaProtocol};
use magnetar_broker_pulsar::PulsarProtocol;
use magnetar_broker_rocketmq::{RocketMqProtocol, RocketMqSettings};

/// The settings of the protocols that are off by default. Pulsar's ports are part of a broker's identity, and so of
/// its own configuration.
#[derive(Clone, Debug, Default)]
pub struct Protocols {
    pub kafka: Option<KafkaConfig>,
    pub amqp: AmqpPorts,
    pub rocketmq: RocketMqSettings,
}

impl Protocols {
    /// Returns a new instance of every protocol.
    pub(super) fn into_all(self) -> Vec<Arc<dyn Protocol>> {
        vec![
            Arc::new(PulsarProtocol),
            Arc::new(KafkaProtocol::new(self.kafka)),
            Arc::new(AmqpProtocol::new(self.amqp)),
            Arc::new(RocketMqProtocol::new(self.rocketmq)),
        ]
    }
}
