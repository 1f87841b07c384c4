//! Stores contexts: named sets of a cluster's addresses and credentials that become the defaults of the
//! tools' flags.
//!
//! The contexts file holds only the paths of secret files, never the secrets themselves.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{ErrorKind, Write};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use magnetar_common::text::did_you_mean;
use serde::{Deserialize, Serialize};

use crate::credentials::Folder;
use crate::settings::{expand_home, flag_value};

const TOOLS: [&str; 8] = ["admin", "apply", "backup", "migrate", "client", "perf", "doctor", "bundle"];
const ADMIN: (&str, &str) = ("--admin-url", "MAGNETAR_ADMIN_URL");
const SERVICE: (&str, &str) = ("--service-url", "MAGNETAR_CLIENT_SERVICE_URL");
const CREDENTIALS: (&str, &str) = ("--credentials", "MAGNETAR_CREDENTIALS");
const LOGINS: [(&str, &str); 3] = [
    ("--token-file", "MAGNETAR_TOKEN_FILE"),
    ("--user", "MAGNETAR_USER"),
    ("--tls-cert", "MAGNETAR_TLS_CERT"),
];

/// Flag values, keyed by the flag's long name.
pub type Flags = BTreeMap<String, String>;

#[derive(Default, Serialize, Deserialize)]
pub struct Contexts {
    #[serde(skip)]
    path: Option<PathBuf>,
    pub current: Option<String>,
    pub saved: BTreeMap<String, Flags>,
}

impl Contexts {
    pub fn load(environment: &impl Fn(&str) -> Option<OsString>) -> Result<Contexts> {
        let environment = |name| environment(name).filter(|value| !value.is_empty());
        let home = || environment("HOME").map(|home| PathBuf::from(home).join(".config"));
        let Some(folder) = environment("XDG_CONFIG_HOME").map(PathBuf::from).or_else(home) else {
            return Ok(Contexts::default());
        };
        let path = folder.join("magnetar/contexts.json");
        // A service account often cannot access its home directory; `exists` then returns false, and no
        // contexts are loaded.
        let read = || {
            anyhow::Ok(if path.exists() {
                serde_json::from_str(&crate::text_file::read(&path)?)?
            } else {
                Contexts::default()
            })
        };
        let contexts = read().with_context(|| {
            format!("cannot read the saved contexts in {}; correct or delete the file", path.display())
        })?;
        Ok(Contexts { path: Some(path), ..contexts })
    }

    pub fn save(&self) -> Result<()> {
        let path = self
            .path
            .as_ref()
            .context("cannot determine where to save contexts; set HOME or XDG_CONFIG_HOME")?;
        let write = || {
            let folder = path.parent().ok_or(ErrorKind::InvalidInput)?;
            std::fs::create_dir_all(folder)?;
            let mut file = tempfile::NamedTempFile::new_in(folder)?;
            file.write_all(&serde_json::to_vec_pretty(self)?)?;
            file.persist(path).map(drop).map_err(|failed| failed.error)
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    pub fn find(&self, name: &str) -> Result<&Flags> {
        self.saved.get(name).with_context(|| {
            let hint = did_you_mean(name, self.saved.keys().map(String::as_str));
            format!(
                "there is no context {name:?}; {}",
                hint.as_deref().unwrap_or("create one with `magnetar context set`")
            )
        })
    }
}

/// Sets the defaults of a tool's flags from the selected context. The context is not applied if a URL is
/// given explicitly, so its credentials are never sent to another address. A folder of credentials takes the place of
/// the current context.
pub fn layered(
    command: clap::Command,
    arguments: &[OsString],
    environment: &impl Fn(&str) -> Option<OsString>,
) -> Result<clap::Command> {
    let Some(tool) = arguments.get(1).and_then(|word| TOOLS.into_iter().find(|tool| word == tool)) else {
        return Ok(command);
    };
    let given = |(flag, variable): (&str, &str)| {
        flag_value(arguments, flag).or_else(|| environment(variable)).filter(|value| !value.is_empty())
    };
    let named = given(("--context", "MAGNETAR_CONTEXT")).map(|name| name.to_string_lossy().into_owned());
    if let Some(path) = given(CREDENTIALS).filter(|_| named.is_none()) {
        let host = Folder::of_tool(&expand_home(path.into())?)?.host()?;
        let urls = Flags::from([
            ("admin-url".into(), format!("https://{host}:8443")),
            ("service-url".into(), format!("pulsar+ssl://{host}:6651")),
        ]);
        return Ok(command.mut_subcommand(tool, |tool| with_defaults(tool, &urls)));
    }
    let verb = arguments
        .iter()
        .find_map(|word| ["produce", "consume", "browse", "send"].into_iter().find(|verb| word == verb));
    let addresses: &[_] = match (tool, verb) {
        ("client", Some("browse" | "send")) => &[ADMIN, SERVICE],
        ("client" | "perf", _) => &[SERVICE],
        _ => &[ADMIN],
    };
    if let Some((flag, variable)) = addresses.iter().copied().find(|address| given(*address).is_some()) {
        ensure!(
            named.is_none(),
            "both a context and {flag} (or {variable}) specify a cluster; use only one of them"
        );
        return Ok(command);
    }
    let contexts = Contexts::load(environment)?;
    let Some(name) = named.as_ref().or(contexts.current.as_ref()) else { return Ok(command) };
    let mut flags = contexts.find(name)?.clone();
    if LOGINS.into_iter().any(|login| given(login).is_some()) {
        flags.retain(|flag, _| !["token-file", "user", "password-file"].contains(&flag.as_str()));
    }
    Ok(command.mut_subcommand(tool, |tool| with_defaults(tool, &flags)))
}

fn with_defaults(command: clap::Command, flags: &Flags) -> clap::Command {
    command
        .mut_args(|arg| match arg.get_long().and_then(|flag| flags.get(flag)) {
            Some(value) => arg.default_value(value),
            None => arg,
        })
        .mut_subcommands(|command| with_defaults(command, flags))
}
