//! How the tools (`admin`, `client`, `perf`) prove themselves, and whom they trust. Secrets are in files, never in arguments.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use magnetar_common::identity::CredentialsFrom;
use magnetar_common::net::tls::{TlsClientConfig, TlsIdentity, system_authorities};

use crate::contexts::Flags;

/// See the module.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "TLS and authentication")]
pub(crate) struct Login {
    /// Addresses and credentials as `magnetar context set` has saved them [default: the one in use, unless a URL is given]
    #[arg(long = "context", global = true, value_name = "NAME", env = "MAGNETAR_CONTEXT")]
    _context: Option<String>,
    /// File with a token; read again when the broker asks for a fresh one
    #[arg(long, global = true, value_name = "FILE", env = "MAGNETAR_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// User to log in as, instead of a token
    #[arg(long, global = true, value_name = "NAME", env = "MAGNETAR_USER", requires = "password_file")]
    user: Option<String>,
    /// File with that user's password
    #[arg(long, global = true, value_name = "FILE", env = "MAGNETAR_PASSWORD_FILE", requires = "user")]
    password_file: Option<PathBuf>,
    /// PEM file of the authorities of brokers' certificates [default: those of this machine]
    #[arg(long, global = true, value_name = "FILE", env = "MAGNETAR_TLS_CA")]
    tls_ca: Option<PathBuf>,
    /// PEM file of a client certificate
    #[arg(long, global = true, value_name = "FILE", env = "MAGNETAR_TLS_CERT", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// PEM file of that certificate's key
    #[arg(long, global = true, value_name = "FILE", env = "MAGNETAR_TLS_KEY", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

impl Login {
    /// For a context: its files are found from any folder.
    pub(crate) fn flags(&self) -> Result<Flags> {
        let mut flags: Flags = self.user.iter().map(|user| ("user".into(), user.clone())).collect();
        let files = [
            ("token-file", &self.token_file),
            ("password-file", &self.password_file),
            ("tls-ca", &self.tls_ca),
            ("tls-cert", &self.tls_cert),
            ("tls-key", &self.tls_key),
        ];
        for (flag, file) in files {
            let Some(file) = file else { continue };
            ensure!(file.exists(), "--{flag} names no file; give the path of the file that holds it");
            flags.insert(flag.into(), std::path::absolute(file)?.display().to_string());
        }
        Ok(flags)
    }

    pub(crate) fn credentials(&self) -> CredentialsFrom {
        match (self.user.clone().zip(self.password_file.clone()), self.token_file.clone()) {
            (Some((user, file)), _) => CredentialsFrom::PasswordFile(user, file),
            (None, Some(file)) => CredentialsFrom::TokenFile(file),
            (None, None) if self.tls_cert.is_some() => CredentialsFrom::Certificate,
            (None, None) => CredentialsFrom::Nowhere,
        }
    }

    pub(crate) fn tls(&self) -> Result<TlsClientConfig> {
        let ca = self
            .tls_ca
            .clone()
            .or_else(system_authorities)
            .context("this machine trusts no authority: give --tls-ca")?;
        let identity = self.tls_cert.clone().zip(self.tls_key.clone());
        Ok(TlsClientConfig {
            ca,
            identity: identity.map(|(certificate, key)| TlsIdentity { certificate, key }),
        })
    }
}

/// Whether a handshake failed because the peer answered with something else than TLS. Libraries pass on only the text of that.
pub(crate) fn lacks_tls(error: &impl ToString) -> bool {
    error.to_string().contains("InvalidContentType")
}

/// Explains a TLS library's verdict on a certificate. Libraries pass on only the text of such errors.
pub(crate) fn certificate_advice(error: &str) -> Option<&'static str> {
    error.contains("CaUsedAsEndEntity").then_some(
        "the server's certificate is marked as an authority; make a self-signed one with \
         `openssl req -x509 -addext basicConstraints=CA:FALSE`",
    )
}
