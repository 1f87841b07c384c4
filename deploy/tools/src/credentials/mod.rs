//! Creates, renews and revokes the credentials of a cluster, which are kept in one directory.
//!
//! `magnetar credentials` and a standalone's first start call this module. It never contacts a
//! Magnetar server. The directory has the folder `authority`, and a [`Folder`] for each server and each client.

mod authority;
mod folder;
mod registry;
mod secrets;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use magnetar_common::Environment;

pub use self::folder::Folder;
use self::registry::Registry;
pub use self::registry::{Holder, Issued, certificate_name};
pub use self::secrets::Secrets;

/// The name and the role of the first administrator.
pub const FIRST_USER: &str = "admin";
/// The length of its generated password, which has 124 random bits.
pub const FIRST_PASSWORD_CHARS: usize = 24;

/// The role of every server's certificate. It is unusual, because a token with this subject or group is a superuser too.
pub const SERVER_ROLE: &str = "magnetar-server";

/// The default lifetime of a certificate. Apple's systems reject a server's certificate that lasts over 825 days.
pub const LIFETIME: Duration = Duration::from_secs(730 * 86_400);

const AUTHORITY_FOLDER: &str = "authority";
const REGISTRY_FILE: &str = "authority.json";
/// The folder of a standalone or a local cluster that manages its own credentials.
const STANDALONE_FOLDER: &str = "standalone";

/// A directory of credentials, which this process has locked until the value is dropped.
pub struct Directory {
    path: PathBuf,
    registry: Registry,
    env: Environment,
    _lock: File,
}

impl Directory {
    /// Opens an existing directory.
    pub fn open(path: &Path, env: Environment) -> Result<Self> {
        ensure!(
            has_authority(path),
            "{} has no folder {AUTHORITY_FOLDER}; name the directory that `magnetar credentials create` has written",
            path.display()
        );
        Self::open_or_create(path, env)
    }

    /// Opens a directory, and creates its authorities if it is missing or empty.
    pub fn open_or_create(path: &Path, env: Environment) -> Result<Self> {
        folder::create_private(path)?;
        let lock = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        lock.lock().with_context(|| format!("cannot lock {}", path.display()))?;
        let file = path.join(AUTHORITY_FOLDER).join(REGISTRY_FILE);
        let registry = if has_authority(path) {
            let read = || Registry::parse(&crate::text_file::read(&file)?);
            read().with_context(|| format!("cannot read {}", file.display()))?
        } else {
            // A second authority beside the folders of a first one would split the cluster.
            ensure!(
                !has_files(path)?,
                "{} is not empty and has no folder {AUTHORITY_FOLDER}; put that folder back, or choose a new directory",
                path.display()
            );
            Registry::generate(&env.random, now(&env))?
        };
        Ok(Self { path: path.to_owned(), registry, env, _lock: lock })
    }

    /// Returns the newest certificate of each holder, in the order in which the holders were added.
    pub fn certificates(&self) -> Vec<&Issued> {
        self.registry.newest()
    }

    pub fn folder(&self, name: &str) -> Folder {
        Folder::at(self.path.join(name))
    }

    /// Adds servers, and the first administrator if it has never existed. Returns the folders that were written.
    pub fn set_up(&mut self, servers: Vec<Holder>, lifetime: Duration) -> Result<Vec<Folder>> {
        let mut holders = servers;
        let administrator = self.certificates().into_iter().find(|issued| issued.holder.name == FIRST_USER);
        if administrator.is_none_or(|issued| issued.revoked_s.is_none()) {
            holders.push(Holder::client(FIRST_USER)?);
        }
        self.add(holders, lifetime)
    }

    /// Gives each holder a folder, unless it has a complete one whose certificate has all its names. A server keeps its earlier
    /// names. Returns the folders that were written.
    pub fn add(&mut self, holders: Vec<Holder>, lifetime: Duration) -> Result<Vec<Folder>> {
        let mut written = Vec::new();
        for holder in holders {
            let known = self.registry.current(&holder.name);
            let wanted =
                known.map_or_else(|| Ok(holder.clone()), |known| known.holder.extended_by(&holder))?;
            if !known
                .is_some_and(|known| known.holder == wanted && self.folder(&wanted.name).is_complete(known))
            {
                written.push(self.issue(wanted, lifetime)?);
            }
        }
        Ok(written)
    }

    /// Replaces the certificates of these holders, or of all if none is named. The earlier ones stay valid until they
    /// expire, and revoked holders are skipped. Returns the folders that were written.
    pub fn renew(&mut self, names: &[String], lifetime: Duration) -> Result<Vec<Folder>> {
        let mut holders = Vec::new();
        for name in names {
            let issued = self.find(name)?;
            if issued.revoked_s.is_some() {
                crate::output::note(&format!("{name} is not renewed, because it is revoked."));
            } else {
                holders.push(issued.holder.clone());
            }
        }
        if names.is_empty() {
            holders = self.current_holders();
        }
        holders.into_iter().map(|holder| self.issue(holder, lifetime)).collect()
    }

    /// Revokes every certificate that a holder has had, and deletes its folder. Returns the folders with the new lists.
    pub fn revoke(&mut self, name: &str) -> Result<Vec<Folder>> {
        // A name that is revoked already is accepted, so that an interrupted command can be repeated.
        self.find(name)?;
        self.registry.revoke(name, now(&self.env));
        self.save()?;
        let trust = self.registry.trust(now(&self.env))?;
        let mut written = Vec::new();
        for holder in self.current_holders() {
            let folder = self.folder(&holder.name);
            folder.write_trust(&trust, holder.is_server())?;
            folder.write_host(self.registry.host_of(&holder))?;
            written.push(folder);
        }
        self.folder(name).remove()?;
        Ok(written)
    }

    fn current_holders(&self) -> Vec<Holder> {
        let current = self.certificates().into_iter().filter(|issued| issued.revoked_s.is_none());
        current.map(|issued| issued.holder.clone()).collect()
    }

    /// Returns the newest certificate of a holder, which may be revoked.
    fn find(&self, name: &str) -> Result<&Issued> {
        self.certificates().into_iter().find(|issued| issued.holder.name == name).with_context(|| {
            format!(
                "{name:?} has no certificate; `magnetar credentials list {}` shows the names",
                self.path.display()
            )
        })
    }

    fn issue(&mut self, holder: Holder, lifetime: Duration) -> Result<Folder> {
        let now = now(&self.env);
        let folder = self.folder(&holder.name);
        let identity = self.registry.issue(&holder, &self.env.random, now, lifetime)?;
        // A certificate is on record before it exists as a file, so that it can always be revoked.
        self.save()?;
        folder.write_trust(&self.registry.trust(now)?, holder.is_server())?;
        if holder.is_server() {
            folder.write_secrets_key(&self.registry.secrets_key)?;
        }
        if holder.is_server() || holder.name == FIRST_USER {
            folder.write_admin_password(&self.registry.admin_password)?;
        }
        folder.write_host(self.registry.host_of(&holder))?;
        folder.write_identity(&identity)?;
        Ok(folder)
    }

    fn save(&self) -> Result<()> {
        self.folder(AUTHORITY_FOLDER).write(REGISTRY_FILE, serde_json::to_vec_pretty(&self.registry)?)
    }
}

/// Returns the folder of a server that manages its own credentials in `path`, which may be missing or empty. The
/// certificate is made valid for `hosts`, and certificates in the second half of their life are renewed. If `path` is a
/// server's folder already, it is returned as it is.
pub fn self_managed(path: &Path, hosts: Vec<String>, env: Environment) -> Result<Folder> {
    if Folder::at(path.to_owned()).has_certificate() {
        return Folder::of_server(path);
    }
    let mut directory = Directory::open_or_create(path, env)?;
    let is_new = directory.certificates().is_empty();
    if !is_new && directory.registry.current(STANDALONE_FOLDER).is_none() {
        return Folder::of_server(path);
    }
    directory.set_up(vec![Holder { name: STANDALONE_FOLDER.to_owned(), hosts }], LIFETIME)?;
    let due = now(&directory.env) + LIFETIME / 2;
    for name in [STANDALONE_FOLDER, FIRST_USER] {
        if directory.registry.current(name).is_some_and(|issued| issued.expires() < due) {
            directory.renew(&[name.to_owned()], LIFETIME)?;
        }
    }
    Ok(directory.folder(STANDALONE_FOLDER))
}

fn now(env: &Environment) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(env.clock.unix_ms())
}

fn has_authority(path: &Path) -> bool {
    path.join(AUTHORITY_FOLDER).join(REGISTRY_FILE).exists()
}

/// Returns whether a directory or one of its folders has a file. Empty folders are often mount points, and hidden files
/// remain from an interrupted write.
fn has_files(path: &Path) -> Result<bool> {
    let entries = match fs::read_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotADirectory => return Ok(true),
        Err(error) => bail!("cannot read {}: {error}", path.display()),
        Ok(entries) => entries,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        if name != "lost+found" && !name.as_encoded_bytes().starts_with(b".") && has_files(&entry.path())? {
            return Ok(true);
        }
    }
    Ok(false)
}
