//! Declares the flags of `magnetar doctor` and runs its checks in order.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use magnetar_tools::admin::Rest;
use magnetar_tools::credentials::Folder;
use magnetar_tools::doctor::checklist::{self, Facts, Outcome};
use magnetar_tools::doctor::{Finding, cluster, etcd_versions, machine};
use magnetar_tools::login::Login;
use magnetar_tools::metadata::Settings;
use magnetar_tools::output;
use magnetar_tools::settings::{File, expand_home};
use tokio::task::block_in_place;

use super::admin::AdminUrl;

#[derive(Debug, clap::Args)]
#[group(id = "doctor-command")]
pub(crate) struct Args {
    /// Also go through the production checklist; this needs a superuser, and --config or --metadata for the check of etcd
    #[arg(long)]
    production: bool,
    /// A broker's config file, from which the address of etcd and the credentials for it are taken
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    target: Target,
}

/// The machine and the cluster that are checked.
#[derive(Debug, clap::Args)]
#[group(id = "doctor")]
pub(crate) struct Target {
    /// Directories whose disks are measured, comma-separated: a standalone's data directory, or a bookie's
    /// journal and ledger directories
    #[arg(long, default_value = "./data", value_delimiter = ',', value_name = "DIR")]
    data_dir: Vec<PathBuf>,
    /// Ports that must be free, comma-separated [default: 6650 and 8080, if no broker responds on this
    /// machine]
    #[arg(long, value_delimiter = ',', value_name = "PORT")]
    ports: Vec<u16>,
    #[command(flatten)]
    at: AdminUrl,
    #[command(flatten)]
    metadata: super::metadata::Args,
    #[command(flatten)]
    login: Login,
    /// The folder of credentials that a broker's config file names.
    #[arg(skip)]
    server_folder: Option<Folder>,
}

impl Target {
    pub(super) fn rest(&self) -> Result<Rest> {
        self.at.rest(&self.login)
    }

    /// Returns the settings for etcd. Only a server's folder has a certificate that etcd accepts.
    fn etcd(&self) -> Result<Settings> {
        let folder =
            self.server_folder.clone().map_or_else(|| self.login.folder(), |folder| Ok(Some(folder)))?;
        let settings = Settings::from(self.metadata.clone());
        let Some(folder) = folder.filter(|_| settings.url.is_some()) else { return Ok(settings) };
        let settings = settings.with_credentials(Some(&folder));
        if settings.authority == Some(folder.servers()) {
            Folder::of_server(folder.path()).context("--metadata")?;
        }
        Ok(settings)
    }

    /// Runs all checks and passes each finding to the callback as soon as it is available.
    pub(super) async fn examine(mut self, mut report: impl FnMut(Finding) -> Result<()>) -> Result<()> {
        let rest = self.rest()?;
        let etcd = self.etcd()?;
        let is_local = self.at.admin_url.is_none();
        block_in_place(|| {
            self.data_dir
                .iter()
                .flat_map(|folder| machine::disk(folder))
                .chain(machine::limits())
                .try_for_each(&mut report)?;
            let reached = cluster::reach(&rest, !is_local);
            if reached.is_err() && is_local && self.ports.is_empty() {
                self.ports = vec![6650, 8080];
            }
            self.ports.iter().copied().map(machine::port).try_for_each(&mut report)?;
            reached
                .map_or_else(|absent| vec![absent], |()| cluster::brokers(&rest))
                .into_iter()
                .try_for_each(&mut report)
        })?;
        if etcd.url.is_some() {
            let (reads, versions) = tokio::join!(cluster::etcd(&etcd), etcd_versions::check(&etcd));
            report(reads)?;
            for finding in versions {
                report(finding)?;
            }
        }
        Ok(())
    }
}

/// Prints all findings. Returns exit code 1 if a check failed, or else 3 if a line of the checklist is unknown. Warnings do
/// not affect the exit code.
pub(super) async fn run(Args { production, config, mut target }: Args) -> Result<ExitCode> {
    if let Some(path) = config {
        let file = File::load(path)?;
        target.metadata.complete(&file)?;
        if let Some(path) = file.value("broker", "credentials") {
            target.server_folder = Some(Folder::of_server(&expand_home(path.into())?)?);
        }
    }
    let rest = target.rest()?;
    let etcd = target.etcd()?;
    let mut has_failed = false;
    let print = |finding: Finding| {
        has_failed |= finding.is_failure();
        output::print(&finding.to_string())
    };
    target.examine(print).await?;
    if production {
        let outcomes = checklist::outcomes(&Facts::collect(&rest, &etcd).await);
        output::print("\nProduction checklist")?;
        for outcome in &outcomes {
            output::print(&outcome.to_string())?;
        }
        has_failed |= outcomes.iter().any(Outcome::is_failure);
        if !has_failed && outcomes.iter().any(Outcome::is_unknown) {
            return Ok(ExitCode::from(super::PARTIAL_EXIT_CODE));
        }
    }
    Ok(ExitCode::from(u8::from(has_failed)))
}
