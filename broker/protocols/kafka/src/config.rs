//! Defines the settings of the Kafka listeners.

use magnetar_common::address::HostPort;
use magnetar_common::topic_name::NamespaceName;

/// The configuration of the Kafka listeners. Port 0 selects any free port.
#[derive(Clone, Debug)]
pub struct KafkaConfig {
    pub port: Option<KafkaPort>,
    /// The Kafka port with TLS. It uses the certificate files of the broker's other TLS ports.
    pub tls_port: Option<KafkaPort>,
    /// The default namespace for consumer groups and for topic names without a namespace. A client can choose
    /// another one when it authenticates.
    pub namespace: NamespaceName,
    /// Default number of partitions for a topic that is created without a partition count.
    pub partitions: u32,
}

#[derive(Clone, Debug)]
pub struct KafkaPort {
    pub number: u16,
    /// The address that is advertised to clients. `None` means the broker's host and the bound port.
    pub advertise: Option<HostPort>,
}
