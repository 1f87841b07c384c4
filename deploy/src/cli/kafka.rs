//! The flags of the listeners for Kafka's clients, of `broker` and `standalone` alike.

use anyhow::{Result, ensure};
use magnetar_broker::config::{BrokerConfig, KafkaConfig, KafkaPort};
use magnetar_common::address::HostPort;
use magnetar_common::topic_name::NamespaceName;

#[derive(Debug, clap::Args)]
#[group(id = "kafka")]
#[command(next_help_heading = "Kafka's clients")]
pub(super) struct Args {
    /// Port of Kafka's protocol, usually 9092; 0 takes any free one [default: off]
    #[arg(long, value_name = "PORT")]
    kafka_port: Option<u16>,
    /// The same with TLS, usually 9093; needs --tls-cert [default: off]
    #[arg(long, value_name = "PORT")]
    kafka_tls_port: Option<u16>,
    /// What clients of --kafka-port are told to dial, where it differs from --advertise and that port
    #[arg(long, value_name = "HOST[:PORT]")]
    kafka_advertise: Option<HostPort>,
    /// The same for --kafka-tls-port
    #[arg(long, value_name = "HOST[:PORT]")]
    kafka_tls_advertise: Option<HostPort>,
    /// Namespace of groups, and of topics that are named without one
    #[arg(long, default_value = "public/default", value_name = "TENANT/NAMESPACE")]
    kafka_namespace: NamespaceName,
    /// Partitions of a topic that a client creates without saying how many
    #[arg(long, default_value_t = 1, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=i64::from(BrokerConfig::default().max_partitions)))]
    kafka_partitions: u32,
}

impl Args {
    /// `None`: no port is asked for.
    pub(super) fn checked(self, has_tls: bool) -> Result<Option<KafkaConfig>> {
        ensure!(has_tls || self.kafka_tls_port.is_none(), "--kafka-tls-port needs --tls-cert and --tls-key");
        let port = |flag: &str, number: Option<u16>, advertise: Option<HostPort>| {
            ensure!(number.is_some() || advertise.is_none(), "--{flag}-advertise needs --{flag}-port");
            Ok(number.map(|number| KafkaPort { number, advertise }))
        };
        let config = KafkaConfig {
            port: port("kafka", self.kafka_port, self.kafka_advertise)?,
            tls_port: port("kafka-tls", self.kafka_tls_port, self.kafka_tls_advertise)?,
            namespace: self.kafka_namespace,
            partitions: self.kafka_partitions,
        };
        Ok(Some(config).filter(|config| config.port.is_some() || config.tls_port.is_some()))
    }
}
