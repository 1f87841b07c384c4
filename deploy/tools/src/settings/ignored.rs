//! Finds security settings that a server would ignore, so that it refuses to start instead of serving everyone.
//!
//! Such a setting is in another role's table or variable, or in a variable whose name is misspelt.

use std::ffi::OsString;

use anyhow::{Result, bail};
use clap::ArgMatches;
use clap::parser::ValueSource;

use super::{File, Misspelt, ROLES, Risk, variable};

/// The settings that turn authentication on.
const LOGIN_METHODS: [&str; 7] = [
    "auth_admin_password",
    "auth_passwords",
    "auth_tls",
    "auth_token_secret",
    "auth_token_public_key",
    "auth_token_jwks",
    "auth_token_issuer",
];
/// The settings that make a server accept fewer tokens.
const TOKEN_RESTRICTIONS: [&str; 3] = ["auth_token_audience", "auth_token_issuer", "auth_token_algorithms"];
/// The settings that are meant for the command-line tools, and that would be as plausible for a server.
const TOOL_SETTINGS: [&str; 2] = ["credentials", "tls_cert"];

/// The settings of the server that is about to start.
pub struct Server<'a, E> {
    pub role: &'a str,
    pub matches: &'a ArgMatches,
    /// The ids of the role's flags.
    pub flags: Vec<String>,
    pub file: &'a File,
    pub environment: &'a E,
    pub misspelt: Vec<Misspelt>,
}

impl<E: Fn(&str) -> Option<OsString>> Server<'_, E> {
    /// Fails if the server lacks a protection that is configured where it does not look.
    pub fn check(&self) -> Result<()> {
        let role = self.role;
        if self.file.is_blank() {
            bail!(
                "{}: the file is empty, so its settings may be lost; write at least the line [{role}]",
                self.file.name()
            );
        }
        if self.is_on("insecure") {
            return Ok(());
        }
        for Misspelt { name, hint, risk } in &self.misspelt {
            if *risk == Risk::MissingProtection || (*risk == Risk::StayingOpen && !self.has_logins()) {
                bail!(
                    "{name} is not a known setting, and only --insecure ignores one that may be meant to protect this \
                     server; {hint}"
                );
            }
        }
        for id in self.flags.iter().filter(|id| self.would_miss(id)) {
            let flag = id.replace('_', "-");
            let own_variable = variable(role, id);
            let mut variables = Vec::new();
            for other in ROLES.into_iter().filter(|other| *other != role) {
                if self.file.value(other, id).is_some_and(|value| value != "false") {
                    bail!(
                        "{}: '{flag}' is in [{other}], which a {role} does not read; set it in [{role}] too, or start \
                         with --insecure to go without it",
                        self.file.name()
                    );
                }
                variables.push(variable(other, id));
            }
            if TOOL_SETTINGS.contains(&id.as_str()) {
                variables.push(format!("MAGNETAR_{}", id.to_uppercase()));
            }
            let is_set = |name: &&String| (self.environment)(name).is_some_and(|value| value != "false");
            if let Some(name) = variables.iter().find(is_set) {
                bail!(
                    "a {role} does not read {name}; set {own_variable} too, or start with --insecure to go without it"
                );
            }
        }
        Ok(())
    }

    /// Returns whether the server is less protected because it does not have this setting.
    fn would_miss(&self, id: &str) -> bool {
        let has_credentials = self.is_on("credentials");
        let has_tokens =
            LOGIN_METHODS.iter().any(|method| method.starts_with("auth_token") && self.is_on(method));
        if self.is_mentioned(id) {
            false
        } else if id.starts_with("tls_") || id == "secrets_key" {
            !has_credentials
        } else if id.starts_with("auth_") || id == "superusers" || id == "credentials" {
            // A further way to log in protects nothing once there is one.
            !self.has_logins() || (has_tokens && TOKEN_RESTRICTIONS.contains(&id))
        } else {
            false
        }
    }

    fn has_logins(&self) -> bool {
        self.is_on("credentials") || LOGIN_METHODS.iter().any(|method| self.is_on(method))
    }

    /// Returns whether the server has a value for a setting. `false` and an empty value in its table turn it off.
    fn is_mentioned(&self, id: &str) -> bool {
        self.matches.value_source(id) == Some(ValueSource::CommandLine)
            || (self.environment)(&variable(self.role, id)).is_some()
            || self.file.raw_value(self.role, id).is_some()
    }

    fn is_on(&self, id: &str) -> bool {
        let values = self.matches.try_get_raw(id).ok().flatten();
        values.into_iter().flatten().any(|value| value != "false")
    }
}
