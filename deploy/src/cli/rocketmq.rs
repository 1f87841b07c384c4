//! Declares the RocketMQ listener flags that `broker` and `standalone` share.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use magnetar_broker_server::{AccessKeys, RocketMqSettings};
use magnetar_common::address::HostPort;

#[derive(Debug, clap::Args)]
#[group(id = "rocketmq")]
#[command(next_help_heading = "RocketMQ protocol")]
pub(super) struct Args {
    /// Port for RocketMQ's clients, as name server, broker and gRPC endpoint, usually 9876; 0 picks a free port [default: off]
    #[arg(long, value_name = "PORT")]
    rocketmq_port: Option<u16>,
    /// Port for RocketMQ's clients over TLS; 0 picks a free port; requires --tls-cert [default: off]
    #[arg(long, value_name = "PORT")]
    rocketmq_tls_port: Option<u16>,
    /// Address that routes give to RocketMQ's clients, such as a load balancer's [default: the advertised host and --rocketmq-port]
    #[arg(long, value_name = "HOST[:PORT]", requires = "rocketmq_port")]
    rocketmq_advertise: Option<HostPort>,
    /// Address that routes give to RocketMQ's clients with TLS [default: the advertised host and --rocketmq-tls-port]
    #[arg(long, value_name = "HOST[:PORT]", requires = "rocketmq_tls_port")]
    rocketmq_tls_advertise: Option<HostPort>,
    /// File of access keys for signed requests, with lines of `KEY SECRET ROLE [TENANT/NAMESPACE]`; requires authentication
    #[arg(long, value_name = "FILE")]
    rocketmq_keys: Option<PathBuf>,
}

impl Args {
    pub(super) fn checked(self, has_tls: bool, has_authentication: bool) -> Result<RocketMqSettings> {
        ensure!(
            has_tls || self.rocketmq_tls_port.is_none(),
            "--rocketmq-tls-port needs --tls-cert and --tls-key"
        );
        ensure!(
            has_authentication || self.rocketmq_keys.is_none(),
            "--rocketmq-keys needs authentication, because without it a client needs no key"
        );
        Ok(RocketMqSettings {
            port: self.rocketmq_port,
            tls_port: self.rocketmq_tls_port,
            advertise: self.rocketmq_advertise,
            tls_advertise: self.rocketmq_tls_advertise,
            keys: self.rocketmq_keys.as_deref().map(AccessKeys::load).transpose()?.unwrap_or_default(),
        })
    }
}
