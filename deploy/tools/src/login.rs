//! Declares the credentials and trusted CAs of the command-line tools (`admin`, `client`, `perf`). Secrets
//! are read from files, never from arguments.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use magnetar_common::identity::CredentialsFrom;
use magnetar_common::net::tls::{TlsClientConfig, TlsIdentity, system_authorities};

use crate::contexts::Flags;
use crate::credentials::Folder;

/// The TLS and authentication flags of the command-line tools.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "TLS and authentication")]
pub struct Login {
    /// Use the addresses and credentials saved under this name by `magnetar context set` [default: the
    /// current context, unless a URL is given]
    #[arg(long = "context", global = true, value_name = "NAME", env = "MAGNETAR_CONTEXT")]
    _context: Option<String>,
    /// Folder from `magnetar credentials`, with the cluster's authority, a certificate to log in with and the default
    /// broker; with --user or --token-file, its certificate is not used
    #[arg(long, global = true, value_name = "DIR", env = "MAGNETAR_CREDENTIALS")]
    credentials: Option<PathBuf>,
    /// File with an authentication token; it is read again when the broker requests fresh credentials
    #[arg(long, global = true, value_name = "FILE", env = "MAGNETAR_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// User name for password authentication, instead of a token
    #[arg(long, global = true, value_name = "NAME", env = "MAGNETAR_USER", requires = "password_file")]
    user: Option<String>,
    /// File with the password of --user
    #[arg(long, global = true, value_name = "FILE", env = "MAGNETAR_PASSWORD_FILE", requires = "user")]
    password_file: Option<PathBuf>,
    /// PEM file with the CA certificates that broker certificates are verified against [default: the system's
    /// trust store]
    #[arg(long, global = true, value_name = "FILE", env = "MAGNETAR_TLS_CA")]
    tls_ca: Option<PathBuf>,
    /// PEM file with a client certificate
    #[arg(long, global = true, value_name = "FILE", env = "MAGNETAR_TLS_CERT", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert
    #[arg(long, global = true, value_name = "FILE", env = "MAGNETAR_TLS_KEY", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

impl Login {
    /// Returns the credentials for a second cluster, which a command takes from flags of its own.
    pub fn of_files(
        token_file: Option<PathBuf>,
        password: Option<(String, PathBuf)>,
        tls_ca: Option<PathBuf>,
        identity: Option<(PathBuf, PathBuf)>,
    ) -> Login {
        let (user, password_file) = password.unzip();
        let (tls_cert, tls_key) = identity.unzip();
        Login {
            _context: None,
            credentials: None,
            token_file,
            user,
            password_file,
            tls_ca,
            tls_cert,
            tls_key,
        }
    }

    /// Returns these flags for saving in a context. File paths are made absolute so that they work from any
    /// directory.
    pub fn flags(&self) -> Result<Flags> {
        let mut flags: Flags = self.user.iter().map(|user| ("user".into(), user.clone())).collect();
        let files = [
            ("credentials", &self.credentials),
            ("token-file", &self.token_file),
            ("password-file", &self.password_file),
            ("tls-ca", &self.tls_ca),
            ("tls-cert", &self.tls_cert),
            ("tls-key", &self.tls_key),
        ];
        for (flag, file) in files {
            let Some(file) = file else { continue };
            ensure!(
                file.exists(),
                "--{flag} names no file; pass the path of an existing file, not its contents"
            );
            flags.insert(flag.into(), std::path::absolute(file)?.display().to_string());
        }
        Ok(flags)
    }

    pub fn credentials(&self) -> CredentialsFrom {
        match (self.user.clone().zip(self.password_file.clone()), self.token_file.clone()) {
            (Some((user, file)), _) => CredentialsFrom::PasswordFile(user, file),
            (None, Some(file)) => CredentialsFrom::TokenFile(file),
            (None, None) if self.tls_cert.is_some() || self.credentials.is_some() => {
                CredentialsFrom::Certificate
            }
            (None, None) => CredentialsFrom::Nowhere,
        }
    }

    /// Returns the folder of `--credentials`.
    pub fn folder(&self) -> Result<Option<Folder>> {
        self.credentials.as_deref().map(Folder::of_tool).transpose()
    }

    /// Fails if a connection without TLS would be made although `--credentials` is given, because it could reveal a
    /// password. `instead` is the scheme with TLS.
    pub fn check_plain_text(&self, instead: &str) -> Result<()> {
        ensure!(
            self.credentials.is_none(),
            "--credentials connects only with TLS; use a URL with {instead}://"
        );
        Ok(())
    }

    pub fn tls(&self) -> Result<TlsClientConfig> {
        let folder = self.folder()?;
        let ca = self
            .tls_ca
            .clone()
            .or(folder.as_ref().map(Folder::servers))
            .or_else(system_authorities)
            .context("no system CA certificates were found; set --tls-ca")?;
        let named = self.tls_cert.clone().zip(self.tls_key.clone());
        // A broker falls back to a certificate's role, so a wrong login could act as the administrator.
        let has_login = self.user.is_some() || self.token_file.is_some();
        let of_folder = folder.filter(|_| !has_login).map(|folder| folder.identity());
        Ok(TlsClientConfig {
            ca,
            identity: named.map(|(certificate, key)| TlsIdentity { certificate, key }).or(of_folder),
        })
    }
}

/// Returns whether a TLS handshake failed because the peer does not speak TLS. Matches the error's text,
/// because the libraries expose nothing else.
pub fn is_plaintext_peer(error: &impl ToString) -> bool {
    error.to_string().contains("InvalidContentType")
}

/// Returns advice for a known certificate error. Matches the error's text, because the libraries expose
/// nothing else.
pub fn certificate_advice(error: &str) -> Option<&'static str> {
    if error.contains("CaUsedAsEndEntity") {
        Some(
            "the server's certificate is marked as a CA; create one with `magnetar credentials`, or with basicConstraints=CA:FALSE",
        )
    } else if error.contains("UnknownIssuer") {
        Some("the authority of the server's certificate is not trusted; check --credentials or --tls-ca")
    } else {
        None
    }
}
