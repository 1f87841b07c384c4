//! Declares the Kafka listener flags that `broker` and `standalone` share.

use anyhow::{Result, ensure};
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_server::{KafkaConfig, KafkaPort};
use magnetar_common::address::HostPort;
use magnetar_common::topic_name::NamespaceName;

const TLS_PORT: u16 = 9093;

#[derive(Debug, clap::Args)]
#[group(id = "kafka")]
#[command(next_help_heading = "Kafka protocol")]
pub(super) struct Args {
    /// Port for the Kafka protocol, usually 9092; 0 picks a free port [default: off]
    #[arg(long, value_name = "PORT")]
    kafka_port: Option<u16>,
    /// Port for the Kafka protocol over TLS, usually 9093; 0 picks a free port; requires --tls-cert [default:
    /// off]
    #[arg(long, value_name = "PORT")]
    kafka_tls_port: Option<u16>,
    /// Address advertised to clients of --kafka-port [default: the --advertise host and that port]
    #[arg(long, value_name = "HOST[:PORT]")]
    kafka_advertise: Option<HostPort>,
    /// Address advertised to clients of --kafka-tls-port [default: the --advertise host and that port]
    #[arg(long, value_name = "HOST[:PORT]")]
    kafka_tls_advertise: Option<HostPort>,
    /// Namespace for Kafka consumer groups and for topic names that include no namespace
    #[arg(long, default_value = "public/default", value_name = "TENANT/NAMESPACE")]
    kafka_namespace: NamespaceName,
    /// Number of partitions of a topic that a Kafka client creates without specifying a number
    #[arg(long, default_value_t = 1, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=i64::from(BrokerConfig::default().max_partitions)))]
    kafka_partitions: u32,
}

impl Args {
    pub(super) fn open_usual_port(&mut self, requires_tls: bool) {
        if requires_tls {
            self.kafka_tls_port.get_or_insert(TLS_PORT);
        } else {
            self.kafka_port.get_or_insert(9092);
        }
    }

    /// Opens the TLS port if only the port without TLS is set. That one refuses its clients once TLS is required.
    pub(super) fn add_tls_port(&mut self) {
        self.kafka_tls_port =
            self.kafka_tls_port.or(super::security::tls_port_beside(self.kafka_port, TLS_PORT));
    }

    /// Validates the flags and returns the Kafka config, or `None` if neither Kafka port is set.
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
