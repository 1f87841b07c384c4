//! Declares the OpenWire listener flags that `broker` and `standalone` share.

use anyhow::{Result, ensure};
use magnetar_broker_server::OpenWirePorts;

const TLS_PORT: u16 = 61617;

#[derive(Debug, clap::Args)]
#[group(id = "openwire")]
#[command(next_help_heading = "OpenWire protocol")]
pub(super) struct Args {
    /// Port for OpenWire (ActiveMQ's clients), usually 61616; 0 picks a free port [default: off]
    #[arg(long, value_name = "PORT")]
    openwire_port: Option<u16>,
    /// Port for OpenWire over TLS, usually 61617; 0 picks a free port; requires --tls-cert [default: off]
    #[arg(long, value_name = "PORT")]
    openwire_tls_port: Option<u16>,
}

impl Args {
    pub(super) fn open_usual_port(&mut self, requires_tls: bool) {
        if requires_tls {
            self.openwire_tls_port.get_or_insert(TLS_PORT);
        } else {
            self.openwire_port.get_or_insert(61616);
        }
    }

    /// Opens the TLS port if only the port without TLS is set. That one refuses its clients once TLS is required.
    pub(super) fn add_tls_port(&mut self) {
        self.openwire_tls_port =
            self.openwire_tls_port.or(super::security::tls_port_beside(self.openwire_port, TLS_PORT));
    }

    pub(super) fn checked(self, has_tls: bool) -> Result<OpenWirePorts> {
        ensure!(
            has_tls || self.openwire_tls_port.is_none(),
            "--openwire-tls-port needs --tls-cert and --tls-key"
        );
        Ok(OpenWirePorts { plain: self.openwire_port, tls: self.openwire_tls_port })
    }
}
