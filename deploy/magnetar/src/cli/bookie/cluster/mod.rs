//! Implements the `magnetar bookie` tools for cluster membership. They need no bookie's directories, so
//! they run on any machine.
//!
//! Re-replication itself is implemented in `magnetar_ledger::replication`.

pub(super) mod drain;
pub(super) mod forget;
pub(super) mod readmit;
pub(super) mod rebalance;
pub(super) mod restore_mode;
pub(super) mod safe_to_stop;
pub(super) mod under_replicated;

use std::path::PathBuf;

use anyhow::Context;
use magnetar_common::bookies::Bookies;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::net::tls::{TlsClientConfig, TlsIdentity};
use magnetar_common::{Environment, layout};
use magnetar_ledger::{Client, ClientConfig};
use magnetar_tools::credentials::Folder;

use crate::cli::metadata;

/// The flags of a tool that connects to the metadata store.
#[derive(Clone, Debug, clap::Args)]
struct Store {
    #[command(flatten)]
    metadata: metadata::Args,
    /// A server's folder from `magnetar credentials`, with which the tool connects to etcd and to the bookies
    #[arg(long, value_name = "DIR")]
    credentials: Option<PathBuf>,
}

impl Store {
    fn folder(&self) -> anyhow::Result<Option<Folder>> {
        self.credentials.as_deref().map(Folder::of_server).transpose()
    }
}

/// The flags of a tool that connects to the bookies.
#[derive(Clone, Debug, clap::Args)]
struct BookieTls {
    /// PEM file with the CA certificates of the bookies [default: connect without TLS]
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// PEM file with the certificate to present to the bookies
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert
    #[arg(long, value_name = "FILE")]
    tls_key: Option<PathBuf>,
}

impl BookieTls {
    /// Connects to the metadata store, and returns a client for the bookies.
    async fn connect(self, metadata: Store) -> anyhow::Result<Client> {
        anyhow::ensure!(
            self.tls_cert.is_some() == self.tls_key.is_some(),
            "--tls-cert and --tls-key must be given together"
        );
        let identity =
            self.tls_cert.zip(self.tls_key).map(|(certificate, key)| TlsIdentity { certificate, key });
        let folder = metadata.folder()?;
        let identity = identity.or(folder.as_ref().map(Folder::identity));
        let ca = self.tls_ca.or(folder.as_ref().map(Folder::servers));
        let tls = ca.map(|ca| TlsClientConfig { ca, identity });
        let (store, env) = connect(metadata).await?;
        let client = Client::new(store, env, ClientConfig { tls, ..ClientConfig::default() });
        client.await.context("cannot start the ledger client")
    }
}

/// The flags of a command that connects to the metadata store and to the bookies.
#[derive(Clone, Debug, clap::Args)]
pub(in crate::cli) struct Connection {
    #[command(flatten)]
    metadata: Store,
    #[command(flatten)]
    tls: BookieTls,
}

impl Connection {
    pub(in crate::cli) async fn connect(self) -> anyhow::Result<Client> {
        self.tls.connect(self.metadata).await
    }
}

/// Fails if all running bookies offer TLS and none of them responds. A bookie that rejects a connection gives no reason.
async fn check_tls(client: &Client) -> anyhow::Result<()> {
    let bookies = Bookies::read(client.metadata_store()).await?;
    let running = Vec::from_iter(bookies.writable().chain(bookies.read_only()));
    for (_, info) in &running {
        if !info.tls || client.disk_space(&info.address()).await.is_some() {
            return Ok(());
        }
    }
    anyhow::ensure!(
        running.is_empty(),
        "the bookies use TLS, and none of them responds; check --credentials, or --tls-ca, --tls-cert and --tls-key"
    );
    Ok(())
}

/// Connects to the metadata store. Fails if the store contains no cluster, because the tools would otherwise
/// report misleading empty results.
async fn connect(args: Store) -> anyhow::Result<(SharedMetadata, Environment)> {
    let env = Environment::system();
    let folder = args.folder()?;
    let settings = magnetar_tools::metadata::Settings::from(args.metadata).with_credentials(folder.as_ref());
    let store = magnetar_tools::metadata::connect(&settings, "bookie tool", &env).await?;
    anyhow::ensure!(
        store.get(layout::INSTANCE_ID).await?.is_some(),
        "the metadata store {} holds no cluster; set --metadata to the store that the bookies use",
        settings.address()
    );
    Ok((store, env))
}

/// Prints a line. A write error, such as a closed pipe, is ignored so that the tool still returns its own
/// exit code.
fn print_line(line: &str) {
    let _ = magnetar_tools::output::print(line);
}
