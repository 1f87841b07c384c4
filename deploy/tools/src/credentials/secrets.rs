//! Keeps a directory of credentials in Kubernetes Secrets.
//!
//! The authority's Secret holds the whole directory, so that one conditional write commits a change. Each other folder
//! is then copied to a Secret of its own, which pods mount. Every run repairs these copies, so a run can be interrupted
//! at any point, and several can run at once.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use magnetar_common::random::SharedRandom;
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;
use ureq::http::{Method, StatusCode};

use super::{AUTHORITY_FOLDER, Folder};
use crate::kubernetes::{self, Api, has_status};

/// How often a change is attempted while other processes change the same Secrets.
const ATTEMPTS_MAX: usize = 10;
/// Separates the folder from the file in a key of the authority's Secret. No file has it in its name.
const SEPARATOR: char = '_';
/// The label that marks a Secret as one that this module may overwrite.
const MANAGER_LABEL: &str = "app.kubernetes.io/managed-by";
const MANAGER: &str = "magnetar-credentials";

/// The contents of files in Base64, by their keys in a Secret.
type Files = BTreeMap<String, String>;

#[derive(Deserialize)]
struct Secret {
    metadata: Metadata,
    #[serde(default)]
    data: Files,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    resource_version: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// A Secret as it was read, with the files that it must have.
struct Update {
    name: String,
    stored: Option<Secret>,
    files: Files,
}

impl Update {
    fn changes_files(&self) -> bool {
        self.stored.as_ref().is_none_or(|stored| stored.data != self.files)
    }
}

/// The Secrets of one cluster, in the namespace of the pod that runs this process.
pub struct Secrets {
    api: Api,
    prefix: String,
    random: SharedRandom,
}

impl Secrets {
    pub fn new(prefix: String, random: SharedRandom) -> Result<Self> {
        let api = Api::new(kubernetes::API_SERVER, Path::new(kubernetes::SERVICE_ACCOUNT_DIR))?;
        Ok(Self { api, prefix, random })
    }

    /// Returns a temporary copy of the directory below `scratch`.
    pub async fn load(&self, scratch: &Path) -> Result<TempDir> {
        let stored = self.read(&self.name_of(AUTHORITY_FOLDER)?).await?;
        unpack(stored.as_ref(), scratch)
    }

    /// Lets `change` work on a temporary copy of the directory, and stores the result. If another process was first, it
    /// is called again with that one's result. Returns the names of the Secrets that were written.
    pub async fn change(&self, scratch: &Path, change: impl Fn(&Path) -> Result<()>) -> Result<Vec<String>> {
        let mut written = Vec::new();
        let mut is_committed = false;
        for _ in 0..ATTEMPTS_MAX {
            let name = self.name_of(AUTHORITY_FOLDER)?;
            let stored = self.read(&name).await?;
            let directory = unpack(stored.as_ref(), scratch)?;
            if !is_committed {
                change(directory.path())?;
            }
            let authority = Update { name, stored, files: pack(directory.path())? };
            let copies = self.read_copies(&authority).await?;
            if authority.stored.is_none() && copies.iter().any(|copy| copy.stored.is_some()) {
                ensure!(
                    self.read(&authority.name).await?.is_some(),
                    "the Secret {} is missing, and a new authority would lock out the holders of the other Secrets; \
                     restore it from your copy",
                    authority.name
                );
                continue;
            }
            // Even without a change, this write proves that no copy was newer than the directory when it was read.
            if !self.write(&authority, &mut written).await? {
                continue;
            }
            is_committed = true;
            let mut is_complete = true;
            for copy in copies.iter().filter(|copy| copy.changes_files()) {
                is_complete &= self.write(copy, &mut written).await?;
            }
            if is_complete {
                return Ok(written);
            }
        }
        bail!("other processes keep changing the Secrets; repeat this command")
    }

    /// Reads the Secret of each folder. Fails if one could not be stored, so that the change is not committed.
    async fn read_copies(&self, authority: &Update) -> Result<Vec<Update>> {
        let before = authority.stored.as_ref().map(|stored| by_folder(&stored.data)).transpose()?;
        let mut copies: Vec<Update> = Vec::new();
        for (folder, files) in by_folder(&authority.files)? {
            if folder == AUTHORITY_FOLDER {
                continue;
            }
            let name = self.name_of(folder)?;
            ensure!(
                name != authority.name && copies.iter().all(|copy| copy.name != name),
                "the folder {folder} would share the Secret {name} with another; choose another name"
            );
            let is_known = before.as_ref().is_some_and(|before| before.contains_key(folder));
            let stored = match self.read(&name).await {
                // The chart grants only the Secrets of the holders that its values still list.
                Err(error) if is_known && has_status(&error, StatusCode::FORBIDDEN) => {
                    crate::output::note(&format!(
                        "The Secret {name} is not updated, because this account may not read it."
                    ));
                    continue;
                }
                stored => stored?,
            };
            let is_ours =
                |secret: &Secret| secret.metadata.labels.get(MANAGER_LABEL).is_some_and(|by| by == MANAGER);
            ensure!(
                stored.as_ref().is_none_or(is_ours),
                "the Secret {name} was not written by `magnetar credentials`; rename or delete it"
            );
            copies.push(Update { name, stored, files });
        }
        Ok(copies)
    }

    /// Returns the name of a folder's Secret. A folder whose name begins with the prefix does not get it twice.
    fn name_of(&self, folder: &str) -> Result<String> {
        let prefix = format!("{}-", self.prefix);
        let name = format!("{prefix}{}-credentials", folder.strip_prefix(&prefix).unwrap_or(folder));
        let is_label = |label: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
            !label.is_empty() && label.bytes().all(is_allowed) && label.trim_matches('-') == label
        };
        ensure!(
            name.split('.').all(is_label),
            "{name} cannot be the name of a Secret; use lower-case letters and digits, with hyphens or dots between them"
        );
        Ok(name)
    }

    fn path_of(&self, name: &str) -> String {
        format!("/api/v1/namespaces/{}/secrets/{name}", self.api.namespace())
    }

    async fn read(&self, name: &str) -> Result<Option<Secret>> {
        match self.api.get(&self.path_of(name)).await {
            Err(error) if has_status(&error, StatusCode::NOT_FOUND) => Ok(None),
            read => read.map(Some).with_context(|| format!("cannot read the Secret {name}")),
        }
    }

    /// Writes a Secret, and adds its name to `written` if its files change. Returns false if another process has
    /// written it since it was read.
    async fn write(&self, update: &Update, written: &mut Vec<String>) -> Result<bool> {
        let Update { name, stored, files } = update;
        let path = self.path_of(name);
        let sent = if let Some(stored) = stored {
            let mut data = json!(files);
            for removed in stored.data.keys().filter(|key| !files.contains_key(*key)) {
                data[removed] = Value::Null;
            }
            let patch =
                json!({ "metadata": { "resourceVersion": stored.metadata.resource_version }, "data": data });
            self.api.send(Method::PATCH, &path, "application/merge-patch+json", patch.to_string()).await
        } else {
            // RBAC can limit a server-side apply to named Secrets, which it cannot do for a POST. With a field manager
            // of its own, the request conflicts with a Secret that another process has created meanwhile.
            let path = format!("{path}?fieldManager={MANAGER}-{}", self.random.next_u64());
            let metadata = json!({ "name": name, "labels": { MANAGER_LABEL: MANAGER } });
            let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": files });
            self.api.send(Method::PATCH, &path, "application/apply-patch+yaml", secret.to_string()).await
        };
        match sent {
            Err(error) if has_status(&error, StatusCode::CONFLICT) => return Ok(false),
            sent => sent.with_context(|| format!("cannot write the Secret {name}"))?,
        };
        if update.changes_files() {
            written.push(name.clone());
        }
        Ok(true)
    }
}

/// Splits the files of the authority's Secret into their folders.
fn by_folder(files: &Files) -> Result<BTreeMap<&str, Files>> {
    let mut folders = BTreeMap::<&str, Files>::new();
    for (key, contents) in files {
        let (folder, file) = key.rsplit_once(SEPARATOR).with_context(|| {
            format!("the authority's Secret has the foreign key {key}; restore it from your copy")
        })?;
        folders.entry(folder).or_default().insert(file.to_owned(), contents.clone());
    }
    Ok(folders)
}

fn unpack(authority: Option<&Secret>, scratch: &Path) -> Result<TempDir> {
    let directory =
        TempDir::new_in(scratch).with_context(|| format!("cannot write to {}", scratch.display()))?;
    let Some(authority) = authority else { return Ok(directory) };
    let folders = by_folder(&authority.data)?;
    ensure!(
        folders.contains_key(AUTHORITY_FOLDER),
        "the authority's Secret has lost its keys; restore it from your copy"
    );
    for (folder, files) in folders {
        for (file, contents) in files {
            Folder::at(directory.path().join(folder)).write(&file, BASE64_STANDARD.decode(contents)?)?;
        }
    }
    Ok(directory)
}

fn pack(directory: &Path) -> Result<Files> {
    let mut files = Files::new();
    for folder in fs::read_dir(directory)? {
        let folder = folder?;
        for file in fs::read_dir(folder.path())? {
            let file = file?;
            let key = format!("{}{SEPARATOR}{}", folder.file_name().display(), file.file_name().display());
            files.insert(key, BASE64_STANDARD.encode(fs::read(file.path())?));
        }
    }
    Ok(files)
}
