//! Reads and writes the folder with the credentials of one server or client, which `--credentials` names.
//!
//! ```text
//! tls.crt, tls.key   the holder's certificate and its key
//! ca.crt             the servers' authority alone, for etcd and for applications
//! servers.pem        the servers' authority and its revocation list
//! host               the host that a server advertises, or that a client connects to
//! clients.pem        both authorities and their revocation lists (servers only)
//! revoked.crl        the servers' revocation list in DER, for etcd (servers only)
//! secrets.key        the key for stored secrets (servers only)
//! admin-password     the first password of the user admin (servers and that user)
//! ```

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use magnetar_common::address::Host;
use magnetar_common::net::tls::TlsIdentity;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::server::ParsedCertificate;
use x509_cert::der::Decode;

use super::authority::Identity;
use super::registry::{Issued, Trust, certificate_name};
use crate::text_file;

const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";
const AUTHORITY: &str = "ca.crt";
const SERVERS: &str = "servers.pem";
const HOST: &str = "host";
const CLIENTS: &str = "clients.pem";
const REVOKED_SERVERS: &str = "revoked.crl";
const SECRETS_KEY: &str = "secrets.key";
const ADMIN_PASSWORD: &str = "admin-password";

/// The folder of one server or client.
#[derive(Clone, Debug)]
pub struct Folder(PathBuf);

impl Folder {
    pub(super) fn at(path: PathBuf) -> Self {
        Self(path)
    }

    /// Opens the folder that a server's `--credentials` names.
    pub fn of_server(path: &Path) -> Result<Self> {
        let shown = path.display();
        ensure!(
            !super::has_authority(path),
            "--credentials {shown} has the credentials of a whole cluster; name this server's folder in it, as in {}",
            path.join("HOST").display()
        );
        let folder = Self::existing(path)?;
        ensure!(
            folder.0.join(CLIENTS).exists(),
            "--credentials {shown} lacks {CLIENTS}, as a client's folder does; this needs a server's complete folder, which \
             `magnetar credentials add-server` writes"
        );
        Ok(folder)
    }

    /// Opens the folder that a tool's `--credentials` names. A cluster's whole directory stands for its administrator.
    pub(crate) fn of_tool(path: &Path) -> Result<Self> {
        if super::has_authority(path) {
            Self::existing(&path.join(crate::credentials::FIRST_USER))
        } else {
            Self::existing(path)
        }
    }

    fn existing(path: &Path) -> Result<Self> {
        let key = path.join(KEY);
        File::open(&key).with_context(|| {
            format!(
                "--credentials needs a folder from `magnetar credentials create`; cannot read {}",
                key.display()
            )
        })?;
        Ok(Self(path.to_owned()))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn has_certificate(&self) -> bool {
        self.0.join(CERTIFICATE).exists()
    }

    /// Returns whether the folder has this certificate and all other files of its holder.
    pub(super) fn is_complete(&self, issued: &Issued) -> bool {
        let mut files = vec![KEY, AUTHORITY, SERVERS, HOST];
        if issued.holder.is_server() {
            files.extend([CLIENTS, REVOKED_SERVERS, SECRETS_KEY, ADMIN_PASSWORD]);
        }
        let serial = self.certificate().ok().and_then(|der| {
            let certificate = x509_cert::Certificate::from_der(&der).ok()?;
            Some(u64::from_be_bytes(
                certificate.tbs_certificate().serial_number().as_bytes().try_into().ok()?,
            ))
        });
        serial == Some(issued.serial) && files.iter().all(|file| self.0.join(file).exists())
    }

    fn certificate(&self) -> Result<CertificateDer<'static>> {
        Ok(CertificateDer::from_pem_slice(text_file::read(self.0.join(CERTIFICATE))?.as_bytes())?)
    }

    pub fn identity(&self) -> TlsIdentity {
        TlsIdentity { certificate: self.0.join(CERTIFICATE), key: self.0.join(KEY) }
    }

    pub fn authority(&self) -> PathBuf {
        self.0.join(AUTHORITY)
    }

    pub fn servers(&self) -> PathBuf {
        self.0.join(SERVERS)
    }

    pub fn clients(&self) -> PathBuf {
        self.0.join(CLIENTS)
    }

    pub fn secrets_key(&self) -> PathBuf {
        self.0.join(SECRETS_KEY)
    }

    pub fn admin_password(&self) -> PathBuf {
        self.0.join(ADMIN_PASSWORD)
    }

    pub fn host(&self) -> Result<Host> {
        let path = self.0.join(HOST);
        let read = || anyhow::Ok(text_file::read(&path)?.trim().parse()?);
        read().with_context(|| format!("cannot read {}", path.display()))
    }

    /// Returns whether a client that connects to `host` would accept the certificate's names.
    pub fn is_valid_for(&self, host: &Host) -> Result<bool> {
        let path = self.0.join(CERTIFICATE);
        let check = || {
            let certificate = self.certificate()?;
            let certificate = ParsedCertificate::try_from(&certificate)?;
            let name = ServerName::try_from(certificate_name(host));
            anyhow::Ok(name.is_ok_and(|name| verify_server_name(&certificate, &name).is_ok()))
        };
        check().with_context(|| format!("cannot read {}", path.display()))
    }

    pub(super) fn write_trust(&self, trust: &Trust, is_server: bool) -> Result<()> {
        self.write(AUTHORITY, &trust.authority)?;
        self.write(SERVERS, &trust.servers)?;
        if is_server {
            self.write(CLIENTS, &trust.clients)?;
            self.write(REVOKED_SERVERS, &trust.revoked_servers)?;
        }
        Ok(())
    }

    pub(super) fn write_secrets_key(&self, key: &str) -> Result<()> {
        self.write(SECRETS_KEY, format!("{key}\n"))
    }

    pub(super) fn write_admin_password(&self, password: &str) -> Result<()> {
        self.write(ADMIN_PASSWORD, format!("{password}\n"))
    }

    pub(super) fn write_host(&self, host: &str) -> Result<()> {
        self.write(HOST, format!("{host}\n"))
    }

    /// Writes the key and then the certificate, whose presence shows that the folder is complete.
    pub(super) fn write_identity(&self, identity: &Identity) -> Result<()> {
        self.write(KEY, &identity.key)?;
        self.write(CERTIFICATE, &identity.certificate)
    }

    /// Replaces a file atomically and durably. Only its owner may read it.
    pub(super) fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> Result<()> {
        create_private(&self.0)?;
        let path = self.0.join(name);
        let write = || -> io::Result<()> {
            let mut file = tempfile::NamedTempFile::new_in(&self.0)?;
            file.write_all(contents.as_ref())?;
            file.as_file().sync_all()?;
            file.persist(&path)?;
            File::open(&self.0)?.sync_all()
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    pub(super) fn remove(&self) -> Result<()> {
        match fs::remove_dir_all(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot delete {}", self.0.display())),
        }
    }
}

/// Creates a directory that only its owner may enter, unless it exists.
pub(super) fn create_private(path: &Path) -> Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.with_context(|| format!("cannot create or enter the directory {}", path.display()))
}
