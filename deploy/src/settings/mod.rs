//! Applies environment variables and a TOML config file as the default values of command-line flags.
//!
//! The command-line parser calls this once at startup. Setting names are derived from the flags, so each
//! setting is declared only once and this module does not interpret any value.
//!
//! The flag `--broker-port` of `standalone` is `MAGNETAR_STANDALONE_BROKER_PORT` in the environment and
//! `broker-port` (or `broker_port`) in the file's `[standalone]` table.

mod file;
mod home;
mod ignored;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::OsStr;
use magnetar_common::text::similar;

pub(crate) use file::{File, as_flag_value};
pub(crate) use home::expanding;
pub(crate) use ignored::Server;

/// The server subcommands, which read settings from the environment and the config file.
pub(crate) const ROLES: [&str; 3] = ["standalone", "broker", "bookie"];

/// A clap command whose flag defaults come from the environment and the config file.
pub(crate) struct Layered {
    pub(crate) command: clap::Command,
    /// Pairs of a flag and the environment variable or config file line that supplied its default.
    origins: Vec<(String, String)>,
    pub(crate) file: File,
}

impl Layered {
    fn bare(command: clap::Command) -> Self {
        Self { command, origins: Vec::new(), file: File::default() }
    }

    /// Returns the environment variable or config file line that supplied a flag's value, unless the flag was
    /// on the command line. `flag` has clap's form, such as `--port <PORT>`.
    pub(crate) fn origin(&self, flag: &str, arguments: &[OsString]) -> Option<&str> {
        let flag = flag.split(' ').next().unwrap_or(flag);
        let (_, origin) = self.origins.iter().find(|(name, _)| name == flag)?;
        flag_value(arguments, flag).is_none().then_some(origin)
    }
}

/// Sets the flag defaults of the role named in `arguments` from the environment and the config file. Empty
/// values count as unset.
pub(crate) fn layered(
    command: clap::Command,
    arguments: &[OsString],
    environment: impl Fn(&str) -> Option<OsString>,
) -> anyhow::Result<Layered> {
    let Some(role) = arguments.get(1).and_then(|word| ROLES.into_iter().find(|role| word == role)) else {
        return Ok(Layered::bare(command));
    };
    let environment = |name: &str| environment(name).filter(|value| !value.is_empty());
    let path = flag_value(arguments, "--config").or_else(|| environment(&variable(role, "config")));
    let file = match path {
        Some(path) => {
            let home = environment("HOME").map(PathBuf::from);
            let path =
                home::expand(path.into(), home.as_deref(), Path::exists).map_err(anyhow::Error::msg)?;
            File::load(path)?
        }
        None => File::default(),
    };
    let mut outcome = Ok(());
    let mut origins = Vec::new();
    let command = command.mut_subcommand(role, |role_command| {
        let mut built = role_command.clone();
        built.build();
        let known = built.get_arguments().map(|arg| arg.get_id().to_string()).collect::<Vec<_>>();
        let values = match file.values(role, &known) {
            Ok(values) => values,
            Err(error) => {
                outcome = Err(error);
                Vec::new()
            }
        };
        let mut with_default = |arg: clap::Arg| {
            let id = arg.get_id().to_string();
            if ["help", "version"].contains(&id.as_str()) || !known.contains(&id) {
                return arg;
            }
            let variable = variable(role, &id);
            let from_file = values
                .iter()
                .find(|setting| setting.id == id)
                .map(|setting| (OsStr::from(&setting.value), setting.place.clone()));
            let value =
                environment(&variable).map(|value| (OsStr::from(value), variable.clone())).or(from_file);
            let help = format!("{} [env: {variable}]", arg.get_help().cloned().unwrap_or_default());
            let arg = if arg.get_env().is_some() { arg } else { arg.help(help) };
            match value {
                Some((value, origin)) => {
                    origins.push((format!("--{}", arg.get_long().unwrap_or(&id)), origin));
                    arg.default_value(value).required(false)
                }
                None => arg,
            }
        };
        // A role's tools share its settings, so that they work on a server without further flags.
        role_command.mut_args(&mut with_default).mut_subcommands(|tool| tool.mut_args(&mut with_default))
    });
    outcome.map(|()| Layered { command, origins, file })
}

/// Expands `~/` in a path that does not pass through the command-line parser.
pub(crate) fn expand_home(path: PathBuf) -> anyhow::Result<PathBuf> {
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty()).map(PathBuf::from);
    home::expand(path, home.as_deref(), Path::exists).map_err(anyhow::Error::msg)
}

/// Returns the name of a flag's environment variable: `MAGNETAR_<ROLE>_<FLAG>`.
fn variable(role: &str, id: &str) -> String {
    format!("MAGNETAR_{role}_{id}").to_uppercase().replace('-', "_")
}

/// Returns the value of `--flag value` or `--flag=value`. The last occurrence wins, as in clap.
pub(crate) fn flag_value(arguments: &[OsString], flag: &str) -> Option<OsString> {
    let mut value = None;
    let mut words = arguments.iter();
    while let Some(word) = words.next() {
        let text = word.to_string_lossy();
        if text == flag {
            value = words.next().cloned();
        } else if let Some(given) = text.strip_prefix(flag).and_then(|rest| rest.strip_prefix('=')) {
            value = Some(OsString::from(given));
        }
    }
    value
}

/// A variable that resembles a setting, and that no command reads.
pub(crate) struct Misspelt {
    pub(crate) message: String,
    /// Whether it concerns a server's security. Other variables cause only a warning, because the deployment environment
    /// may define them for other purposes.
    pub(crate) stops_the_start: bool,
}

/// Returns the variables in `names` that resemble a setting of the command `word` but that no command reads.
pub(crate) fn misspelt(root: &clap::Command, word: &str, names: &[String]) -> Vec<Misspelt> {
    let Some(command) = root.find_subcommand(word) else { return Vec::new() };
    let own = variables(command);
    let all: Vec<_> = root.get_subcommands().flat_map(variables).collect();
    let prefix = variable(word, "");
    // Kubernetes defines several such variables for each Service.
    let is_of_service = |name: &str| {
        ["_SERVICE_HOST", "_SERVICE_PORT", "_PORT_"].iter().any(|part| name.contains(part))
            || std::env::var(name).is_ok_and(|value| value.starts_with("tcp://"))
    };
    let line = |name: &String| {
        let known = own.iter().filter_map(|known| known.strip_prefix("MAGNETAR_"));
        let upper = name.to_uppercase().replace('-', "_");
        let typed = upper.strip_prefix("MAGNETAR_")?;
        let ending = format!("_{}", upper.strip_prefix(&prefix).unwrap_or(typed));
        // The role may be missing from the name, or be another one.
        let setting = ROLES.iter().find_map(|role| upper.strip_prefix(&variable(role, ""))).unwrap_or(typed);
        let settings = own.iter().filter_map(|known| known.strip_prefix(&prefix));
        let typo = closest(typed, known.clone()).or_else(|| {
            let meant = variable(word, closest(setting, settings)?);
            known.clone().find(|known| meant.ends_with(known))
        });
        let near = known.clone().find(|known| *known == typed || known.ends_with(&ending)).or(typo);
        let is_for_security = ignored::concerns_security(&format!("_{}", near.unwrap_or(setting)));
        let is_a_setting =
            upper.starts_with(&prefix) || ["AUTH_", "TLS_"].iter().any(|start| setting.starts_with(start));
        let hint = match near {
            Some(near) => format!("did you mean MAGNETAR_{near}?"),
            None => is_a_setting.then(|| format!("`magnetar {word} --help` lists the settings"))?,
        };
        let stops_the_start = is_for_security && ROLES.contains(&word);
        let outcome = if stops_the_start { "may be meant to protect this server" } else { "is ignored" };
        Some(Misspelt {
            message: format!("{name} is not a known setting and {outcome}; {hint}"),
            stops_the_start,
        })
    };
    names.iter().filter(|name| !all.contains(name) && !is_of_service(name)).filter_map(line).collect()
}

/// Returns the name that `typed` most probably means, unless that name is much longer.
fn closest<'a>(typed: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    similar(typed, known.filter(|known| known.len() <= typed.len() + 2)).first().copied()
}

fn variables(command: &clap::Command) -> Vec<String> {
    let role = Some(command.get_name()).filter(|name| ROLES.contains(name));
    let of = |arg: &clap::Arg| match arg.get_env() {
        Some(name) => name.to_str().map(str::to_owned),
        None => Some(variable(role?, arg.get_id().as_str())),
    };
    command.get_arguments().filter_map(of).chain(command.get_subcommands().flat_map(variables)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(content: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("magnetar.toml");
        std::fs::write(&file, content).unwrap();
        let arguments = ["magnetar", "standalone", "--config", file.to_str().unwrap()].map(OsString::from);
        let command = clap::Command::new("magnetar")
            .subcommand(clap::Command::new("standalone").arg(clap::Arg::new("cluster").long("cluster")));
        layered(command, &arguments, |_| None).err().expect("refused").to_string()
    }

    #[test]
    fn a_file_that_cannot_be_used_is_refused_with_its_place() {
        assert!(refused("[standalone]\nclutser = \"x\"\n").contains("'standalone.clutser'"));
        assert!(refused("[standalon]\n").contains("'standalon'"));
        assert!(refused("[standalone]\n\ncluster = \n").contains("line 3"));
        assert!(refused("[standalone]\ncluster = { a = 1 }\n").contains("must be a string"));
    }

    #[test]
    fn a_missing_file_is_refused() {
        let arguments = ["magnetar", "bookie", "--config=/nonexistent/x.toml"].map(OsString::from);
        let error = layered(clap::Command::new("magnetar"), &arguments, |_| None).err().expect("refused");
        assert!(error.to_string().starts_with("config file /nonexistent/x.toml"));
    }
}
