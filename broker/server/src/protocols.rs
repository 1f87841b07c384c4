//! Lists the broker's wire protocols. A new protocol is added here, and nowhere else in this crate.

use std::sync::Arc;

use magnetar_broker_amqp::{AmqpPorts, AmqpProtocol};
use magnetar_broker_core::service::protocol::Protocol;
use magnetar_broker_kafka::{KafkaConfig, KafkaProtocol};
use magnetar_broker_openwire::{OpenWirePorts, OpenWireProtocol};
use magnetar_broker_pulsar::PulsarProtocol;
use magnetar_broker_rocketmq::{RocketMqProtocol, RocketMqSettings};

/// The settings of the protocols that are off by default. Pulsar's ports are part of a broker's identity, and so of
/// its own configuration.
#[derive(Clone, Debug, Default)]
pub struct Protocols {
    pub kafka: Option<KafkaConfig>,
    pub amqp: AmqpPorts,
    pub openwire: OpenWirePorts,
    pub rocketmq: RocketMqSettings,
}

impl Protocols {
    /// Returns whether a protocol is on that needs the queue layer.
    pub(super) fn has_queues(&self) -> bool {
        self.amqp != AmqpPorts::default() || self.openwire != OpenWirePorts::default()
    }

    /// Returns a new instance of every protocol.
    pub(super) fn into_all(self) -> Vec<Arc<dyn Protocol>> {
        let has_queues = self.has_queues();
        vec![
            Arc::new(PulsarProtocol),
            Arc::new(KafkaProtocol::new(self.kafka)),
            Arc::new(AmqpProtocol::new(self.amqp, has_queues)),
            Arc::new(OpenWireProtocol::new(self.openwire)),
            Arc::new(RocketMqProtocol::new(self.rocketmq)),
        ]
    }
}
