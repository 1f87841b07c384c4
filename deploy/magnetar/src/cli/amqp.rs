//! Declares the AMQP listener flags that `broker` and `standalone` share.

use anyhow::{Result, ensure};
use magnetar_broker_server::AmqpPorts;

const TLS_PORT: u16 = 5671;

#[derive(Debug, clap::Args)]
#[group(id = "amqp")]
#[command(next_help_heading = "AMQP protocol")]
pub(super) struct Args {
    /// Port for AMQP 0-9-1 (RabbitMQ's clients), usually 5672; 0 picks a free port [default: off]
    #[arg(long, value_name = "PORT")]
    amqp_port: Option<u16>,
    /// Port for AMQP 0-9-1 over TLS, usually 5671; 0 picks a free port; requires --tls-cert [default: off]
    #[arg(long, value_name = "PORT")]
    amqp_tls_port: Option<u16>,
}

impl Args {
    pub(super) fn open_usual_port(&mut self, requires_tls: bool) {
        if requires_tls {
            self.amqp_tls_port.get_or_insert(TLS_PORT);
        } else {
            self.amqp_port.get_or_insert(5672);
        }
    }

    /// Opens the TLS port if only the port without TLS is set. That one refuses its clients once TLS is required.
    pub(super) fn add_tls_port(&mut self) {
        self.amqp_tls_port =
            self.amqp_tls_port.or(super::security::tls_port_beside(self.amqp_port, TLS_PORT));
    }

    pub(super) fn checked(self, has_tls: bool) -> Result<AmqpPorts> {
        ensure!(has_tls || self.amqp_tls_port.is_none(), "--amqp-tls-port needs --tls-cert and --tls-key");
        Ok(AmqpPorts { plain: self.amqp_port, tls: self.amqp_tls_port })
    }
}
