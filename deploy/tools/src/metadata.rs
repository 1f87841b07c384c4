//! Connects to a cluster's shared metadata store using the user's settings.
//!
//! The broker and bookie processes and the cluster tools use this module. It does not know which keys they
//! store.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use magnetar_common::backoff::Backoff;
use magnetar_common::format_version::FormatVersion;
use magnetar_common::metadata::{EtcdConfig, EtcdStore, EtcdTls, EtcdUser, MetadataError, SharedMetadata};
use magnetar_common::net::tls::{TlsClientConfig, TlsIdentity};
use magnetar_common::{Environment, cluster, format_version};

use crate::credentials::Folder;
use crate::{open_etcd, text_file};

/// Delay between two attempts of a server that waits for the metadata store.
const WAIT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));

/// Parts of the errors for wrong credentials or TLS settings. The etcd client reports these as an unavailable store, and
/// only their text tells them apart.
const WRONG_SETTINGS: [&str; 4] = [
    "rejected the user name or password",
    "invalid peer certificate",
    "received fatal alert",
    "InvalidContentType",
];

/// The address and credentials of the metadata store.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The store's URL (`etcd://…`), or `None` if `--metadata` was not given.
    pub url: Option<String>,
    pub user: Option<String>,
    pub password_file: Option<PathBuf>,
    /// Path of the PEM file with etcd's CA certificate. The next two fields hold the paths of the client
    /// certificate and its key.
    pub authority: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

/// The conditions under which a server joins a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Joining {
    /// Whether the server waits for as long as the store is unavailable.
    pub waits: bool,
    pub refuses_open_etcd: bool,
}

impl Settings {
    /// Completes the settings with a folder of credentials, unless they have TLS files of their own, or ask for
    /// `http://`. The members of `etcd://` then use TLS.
    pub fn with_credentials(mut self, folder: Option<&Folder>) -> Self {
        let has_own = self.authority.is_some() || self.certificate.is_some();
        let Some(folder) = folder.filter(|_| !has_own && !self.address().contains("http://")) else {
            return self;
        };
        if let Ok(EtcdConfig { endpoints, .. }) = EtcdConfig::parse(self.address()) {
            self.url = Some(format!("etcd:{}", endpoints.join(",").replace("http://", "https://")));
        }
        let TlsIdentity { certificate, key } = folder.identity();
        Self { authority: Some(folder.servers()), certificate: Some(certificate), key: Some(key), ..self }
    }

    /// Returns the URL as the user typed it, for error messages.
    pub fn address(&self) -> &str {
        self.url.as_deref().unwrap_or_default()
    }

    /// Validates the settings, reads the files that they name, and returns the etcd config. `role` names the
    /// caller in the error for a missing URL.
    pub fn config(&self, role: &str) -> anyhow::Result<EtcdConfig> {
        let Some(url) = &self.url else {
            anyhow::bail!(
                "a {role} needs --metadata etcd://host:2379; to run without etcd, use `magnetar standalone`"
            );
        };
        anyhow::ensure!(
            !url.starts_with("embedded"),
            "--metadata {url}: an embedded store serves one process and cannot be shared with other \
             bookies and brokers; use --metadata etcd://host:2379, or run `magnetar standalone`"
        );
        let user = match (&self.user, &self.password_file) {
            (None, None) => None,
            (Some(name), Some(file)) => {
                let password = text_file::password(file)
                    .with_context(|| format!("cannot use --metadata-password-file {}", file.display()))?;
                Some(EtcdUser { name: name.clone(), password })
            }
            _ => anyhow::bail!("--metadata-user and --metadata-password-file must be given together"),
        };
        let tls = self.tls_files()?.as_ref().map(EtcdTls::read).transpose()?;
        let password_file = self.password_file.clone();
        Ok(EtcdConfig { user, password_file, tls, ..EtcdConfig::parse(url)? })
    }

    /// Returns the paths of the TLS files, or `None` if TLS is off.
    pub fn tls_files(&self) -> anyhow::Result<Option<TlsClientConfig>> {
        let identity = match (&self.certificate, &self.key) {
            (None, None) => None,
            (Some(certificate), Some(key)) => {
                Some(TlsIdentity { certificate: certificate.clone(), key: key.clone() })
            }
            _ => anyhow::bail!("--metadata-cert and --metadata-key must be given together"),
        };
        match &self.authority {
            Some(ca) => Ok(Some(TlsClientConfig { ca: ca.clone(), identity })),
            None if identity.is_some() => anyhow::bail!("--metadata-cert needs --metadata-ca"),
            None => Ok(None),
        }
    }

    /// Adds the flag and the URL to the error of a failed connection.
    fn explain(&self, error: MetadataError) -> anyhow::Error {
        let url = self.address();
        if matches!(error, MetadataError::Unavailable(_)) {
            let advice = match self.authority {
                None => " If it uses TLS, see --credentials or --metadata-ca.",
                Some(_) => {
                    " It must use TLS, and its authority must have signed this process's certificate, which must be neither expired nor revoked."
                }
            };
            return anyhow::anyhow!("--metadata: {error}; is etcd running at {url}?{advice}");
        }
        anyhow::Error::new(error).context(format!("--metadata {url}"))
    }
}

/// Connects to the metadata store. Fails within about ten seconds if the store does not respond, and if the cluster's
/// format version is too new for this release.
pub async fn connect(settings: &Settings, role: &str, env: &Environment) -> anyhow::Result<SharedMetadata> {
    let config = settings.config(role)?;
    let (store, version) =
        open(&config, settings.tls_files()?, env).await.map_err(|error| settings.explain(error))?;
    version.check_supported().map_err(anyhow::Error::msg)?;
    Ok(store)
}

/// Connects a server to the metadata store, and writes the metadata of a new cluster. A server that waits still
/// fails if the settings are wrong. Cancel-safe.
pub async fn join(
    settings: &Settings,
    role: &str,
    Joining { waits, refuses_open_etcd }: Joining,
    env: &Environment,
) -> anyhow::Result<SharedMetadata> {
    let url = settings.address();
    if waits && settings.url.is_some() {
        tracing::info!(url, "waiting for the metadata store");
    }
    let mut backoff = WAIT_BACKOFF;
    loop {
        let config = settings.config(role)?;
        let error = match open(&config, settings.tls_files()?, env).await {
            Ok((store, version)) => {
                version.check_supported().map_err(anyhow::Error::msg)?;
                if refuses_open_etcd {
                    open_etcd::refuse(&config).await?;
                }
                match cluster::initialize(&store, &*env.random).await {
                    Ok(_) => return Ok(store),
                    Err(error) if waits && is_outage(&error) => error,
                    Err(MetadataError::Refused(reason)) => anyhow::bail!(reason),
                    Err(error) => {
                        return Err(error).context("cannot initialize the cluster in the metadata store");
                    }
                }
            }
            Err(error) if waits && is_outage(&error) => error,
            Err(error) => return Err(settings.explain(error)),
        };
        tracing::warn!(url, %error, "still waiting for the metadata store; the {role} starts when it responds");
        env.clock.sleep(backoff.after_failure()).await;
    }
}

async fn open(
    config: &EtcdConfig,
    tls_files: Option<TlsClientConfig>,
    env: &Environment,
) -> Result<(SharedMetadata, FormatVersion), MetadataError> {
    let store: SharedMetadata =
        Arc::new(EtcdStore::connect_with_files(config, tls_files, env.clock.clone()).await?);
    let version = format_version::read(&store).await?;
    Ok((store, version))
}

/// Returns whether the error can end without a change to this process's settings.
fn is_outage(error: &MetadataError) -> bool {
    let MetadataError::Unavailable(reason) = error else { return false };
    !WRONG_SETTINGS.iter().any(|part| reason.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(settings: Settings) -> String {
        settings.config("bookie").map(drop).expect_err("refused").to_string()
    }

    #[test]
    fn a_missing_or_unshareable_store_is_refused_with_advice() {
        assert!(refused(Settings::default()).contains("a bookie needs --metadata etcd://host:2379"));
        let embedded = Settings { url: Some("embedded".into()), ..Settings::default() };
        assert!(refused(embedded).contains("cannot be shared"));
        let zookeeper = Settings { url: Some("zk:host:2181".into()), ..Settings::default() };
        assert!(refused(zookeeper).contains("is not a valid etcd URL"));
    }

    #[test]
    fn secrets_come_from_files_and_incomplete_pairs_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("secret");
        std::fs::write(&file, "\u{feff}hunter2\r\n").unwrap();
        let settings =
            Settings { url: Some("etcd://h".into()), user: Some("root".into()), ..Settings::default() };
        assert!(refused(settings.clone()).contains("--metadata-password-file"));
        let complete = Settings { password_file: Some(file.clone()), ..settings.clone() };
        let user = complete.config("bookie").unwrap().user.unwrap();
        assert_eq!((user.name.as_str(), user.password.as_str()), ("root", "hunter2"));
        let unreadable = Settings { password_file: Some(dir.path().join("none")), ..settings };
        assert!(refused(unreadable).contains("none"));
        let half = Settings { url: Some("etcd://h".into()), key: Some(file), ..Settings::default() };
        assert!(refused(half).contains("--metadata-cert and --metadata-key"));
    }
}
