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
mod misspelt;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::OsStr;
pub use file::{File, as_flag_value};
pub use home::expanding;
pub use ignored::Server;
pub use misspelt::{Misspelt, Risk, misspelt};

/// The server subcommands, which read settings from the environment and the config file.
pub const ROLES: [&str; 3] = ["standalone", "broker", "bookie"];

/// A clap command whose flag defaults come from the environment and the config file.
pub struct Layered {
    pub command: clap::Command,
    /// Pairs of a flag and the environment variable or config file line that supplied its default.
    origins: Vec<(String, String)>,
    pub file: File,
}

impl Layered {
    fn bare(command: clap::Command) -> Self {
        Self { command, origins: Vec::new(), file: File::default() }
    }

    /// Returns the environment variable or config file line that supplied a flag's value, unless the flag was
    /// on the command line. `flag` has clap's form, such as `--port <PORT>`.
    pub fn origin(&self, flag: &str, arguments: &[OsString]) -> Option<&str> {
        let flag = flag.split(' ').next().unwrap_or(flag);
        let (_, origin) = self.origins.iter().find(|(name, _)| name == flag)?;
        flag_value(arguments, flag).is_none().then_some(origin)
    }
}

/// Sets the flag defaults of the role named in `arguments` from the environment and the config file. Empty
/// values count as unset.
pub fn layered(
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
pub fn expand_home(path: PathBuf) -> anyhow::Result<PathBuf> {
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
