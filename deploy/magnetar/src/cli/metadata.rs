//! Declares the flags for connecting to the cluster's metadata store.

use std::path::PathBuf;

use magnetar_tools::metadata::Settings;
use magnetar_tools::settings::{self, File};

/// Flags of every command that connects to a shared metadata store.
#[derive(Clone, Debug, clap::Args)]
#[group(id = "shared-metadata")]
pub(super) struct Args {
    /// Address of the cluster's metadata store: etcd://host:2379[,host:2379...], or with TLS
    /// etcd:https://host:2379[,https://host:2379...]
    #[arg(long, value_name = "URL")]
    metadata: Option<String>,
    /// User name for the metadata store; requires --metadata-password-file [default: no login]
    #[arg(long, value_name = "NAME")]
    metadata_user: Option<String>,
    /// File with the password of --metadata-user
    #[arg(long, value_name = "FILE")]
    metadata_password_file: Option<PathBuf>,
    /// PEM file with the CA certificate that signed the metadata store's certificate; only for
    /// etcd:https://...
    #[arg(long, value_name = "FILE")]
    metadata_ca: Option<PathBuf>,
    /// PEM file with the client certificate to present to the metadata store; requires --metadata-key and
    /// --metadata-ca
    #[arg(long, value_name = "FILE")]
    metadata_cert: Option<PathBuf>,
    /// PEM file with the private key of --metadata-cert
    #[arg(long, value_name = "FILE")]
    metadata_key: Option<PathBuf>,
}

/// The `--wait-for-metadata` flag of brokers and bookies.
#[derive(Debug, clap::Args)]
#[group(id = "metadata-wait")]
pub(super) struct Wait {
    /// At startup, wait for as long as the metadata store is unavailable, instead of exiting after about 10 s; a
    /// rejected password or certificate still ends the process
    #[arg(long)]
    pub(super) wait_for_metadata: bool,
}

impl Args {
    /// Takes the settings that no flag has given from a broker's config file.
    pub(super) fn complete(&mut self, file: &File) -> anyhow::Result<()> {
        let value = |id: &str| file.value("broker", id);
        self.metadata = self.metadata.take().or(value("metadata"));
        self.metadata_user = self.metadata_user.take().or(value("metadata_user"));
        for (id, path) in [
            ("metadata_password_file", &mut self.metadata_password_file),
            ("metadata_ca", &mut self.metadata_ca),
            ("metadata_cert", &mut self.metadata_cert),
            ("metadata_key", &mut self.metadata_key),
        ] {
            if path.is_none() {
                *path = value(id).map(|text| settings::expand_home(text.into())).transpose()?;
            }
        }
        Ok(())
    }
}

impl From<Args> for Settings {
    fn from(args: Args) -> Self {
        Self {
            url: args.metadata,
            user: args.metadata_user,
            password_file: args.metadata_password_file,
            authority: args.metadata_ca,
            certificate: args.metadata_cert,
            key: args.metadata_key,
        }
    }
}
