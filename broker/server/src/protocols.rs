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
    /// Returns the names of the protocols that must run even without a port, because another one needs them.
    pub(super) fn needed(&self) -> &'static [&'static str] {
        // AMQP keeps the records of all queues.
        if self.openwire == OpenWirePorts::default() { &[] } else { &[AmqpProtocol::NAME] }
    }

    /// Returns a new instance of every protocol.
    pub(super) fn into_all(self) -> Vec<Arc<dyn Protocol>> {
        let amqp = Arc::new(AmqpProtocol::new(self.amqp, self.needed().contains(&AmqpProtocol::NAME)));
        vec![
            Arc::new(PulsarProtocol),
            Arc::new(KafkaProtocol::new(self.kafka)),
            amqp.clone(),
            Arc::new(OpenWireProtocol::new(self.openwire, amqp)),
            Arc::new(RocketMqProtocol::new(self.rocketmq)),
        ]
    }
}
