//! `magnetar doctor`: its flags, and the order of its checks.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use tokio::task::block_in_place;

use super::admin::At;
use crate::admin::Rest;
use crate::doctor::{Finding, cluster, machine};
use crate::login::Login;
use crate::metadata::Settings;
use crate::output;

#[derive(Debug, clap::Args)]
#[group(id = "doctor")]
pub(crate) struct Args {
    /// Folders whose disks are measured: that of a standalone, or a bookie's journal and ledgers
    #[arg(long, default_value = "./data", value_delimiter = ',', value_name = "DIR")]
    data_dir: Vec<PathBuf>,
    /// Ports that must be free [default: 6650 and 8080, if no broker answers on this machine]
    #[arg(long, value_delimiter = ',', value_name = "PORT")]
    ports: Vec<u16>,
    #[command(flatten)]
    at: At,
    #[command(flatten)]
    metadata: super::metadata::Args,
    #[command(flatten)]
    login: Login,
}

impl Args {
    pub(super) fn rest(&self) -> Result<Rest> {
        self.at.rest(&self.login)
    }

    /// Tells each finding as soon as it is there.
    pub(super) async fn examine(mut self, mut tell: impl FnMut(Finding) -> Result<()>) -> Result<()> {
        let (rest, is_local) = (self.rest()?, self.at.admin_url.is_none());
        block_in_place(|| {
            self.data_dir
                .iter()
                .flat_map(|folder| machine::disk(folder))
                .chain(machine::limits())
                .try_for_each(&mut tell)?;
            let reached = cluster::reach(&rest, !is_local);
            if reached.is_err() && is_local && self.ports.is_empty() {
                self.ports = vec![6650, 8080];
            }
            self.ports.iter().copied().map(machine::port).try_for_each(&mut tell)?;
            reached
                .map_or_else(|absent| vec![absent], |()| cluster::brokers(&rest))
                .into_iter()
                .try_for_each(&mut tell)
        })?;
        let etcd = Settings::from(self.metadata);
        if etcd.url.is_some() { tell(cluster::etcd(&etcd).await) } else { Ok(()) }
    }
}

/// Ends with 1 if a check has failed; warnings do not count.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    let mut has_failed = false;
    let print = |finding: Finding| {
        has_failed |= finding.is_failure();
        output::print(&finding.to_string())
    };
    args.examine(print).await?;
    Ok(ExitCode::from(u8::from(has_failed)))
}
