//! Describes an admin command (a verb): its command-line arguments and the REST request that it sends.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use clap::{ArgAction, ArgMatches, Command};
use serde_json::Value;

use super::call::{Call, Method};
use super::path;

/// The name of a value that is present if the broker reports partitions for the argument `topic`.
pub(super) const IS_PARTITIONED: &str = "is-partitioned";

/// The definition of one admin command, such as `topics stats`.
#[derive(Debug)]
pub(super) struct Verb {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    pub(super) method: Method,
    /// Path template relative to `/admin/v2`. `{name}` is replaced by the argument of that name; `{topic}`
    /// and `{namespace}` expand to several segments.
    pub(super) path: &'static str,
    pub(super) args: &'static [Arg],
    /// Pairs of an argument name and a query parameter name. The parameter is sent only if the argument is
    /// given.
    pub(super) query: &'static [(&'static str, &'static str)],
    pub(super) body: fn(&Values) -> Result<Option<Value>>,
    /// An argument name and the path template that replaces `path` when that argument is given.
    pub(super) instead: Option<(&'static str, &'static str)>,
    /// The name of the argument without which the command only shows what it would do, by a GET of the same path.
    pub(super) confirmation: Option<&'static str>,
    /// A line for standard error after a success, which names what the command has left out.
    pub(super) note: Option<&'static str>,
    pub(super) alias: Option<&'static str>,
    /// Whether the broker accepts the command for a topic that does not exist, so that a misspelt name needs a warning.
    pub(super) expects_topic: bool,
}

/// One command-line argument of an admin command.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arg {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) place: ArgKind,
    pub(super) required: bool,
    pub(super) many: bool,
    /// The unit of a number that is given without one, if the argument is a size or a duration.
    pub(super) unit: Option<&'static str>,
    /// Whether the argument defaults to the name of the only cluster.
    pub(super) is_cluster: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ArgKind {
    /// A positional argument.
    Positional,
    /// An option with a value, written `--name VALUE`, and its optional short name.
    Option(Option<char>),
    /// A boolean flag, written `--name`, and its optional short name.
    Flag(Option<char>),
}

/// The parsed argument values, by argument name.
#[derive(Clone, Debug)]
pub(super) struct Values {
    given: BTreeMap<&'static str, Vec<String>>,
    /// The values that were asked from the broker.
    looked_up: BTreeMap<&'static str, Vec<String>>,
}

pub(super) const fn positional(name: &'static str, help: &'static str) -> Arg {
    Arg { name, help, place: ArgKind::Positional, required: true, many: false, unit: None, is_cluster: false }
}

pub(super) const fn option(name: &'static str, short: Option<char>, help: &'static str) -> Arg {
    Arg {
        name,
        help,
        place: ArgKind::Option(short),
        required: false,
        many: false,
        unit: None,
        is_cluster: false,
    }
}

pub(super) const fn flag(name: &'static str, short: Option<char>, help: &'static str) -> Arg {
    Arg {
        name,
        help,
        place: ArgKind::Flag(short),
        required: false,
        many: false,
        unit: None,
        is_cluster: false,
    }
}

impl Arg {
    pub(super) const fn required(self) -> Self {
        Arg { required: true, ..self }
    }

    /// Allows the argument to be repeated or given as a comma-separated list.
    pub(super) const fn many(self) -> Self {
        Arg { many: true, ..self }
    }

    pub(super) const fn duration(self) -> Self {
        Arg { unit: Some("seconds"), ..self }
    }

    pub(super) const fn size(self) -> Self {
        Arg { unit: Some("bytes"), ..self }
    }

    pub(super) const fn or_only_cluster(self) -> Self {
        Arg { required: false, is_cluster: true, ..self }
    }

    fn clap(&self) -> clap::Arg {
        let arg = clap::Arg::new(self.name).help(self.help).required(self.required);
        let (arg, short) = match self.place {
            ArgKind::Positional => (arg, None),
            ArgKind::Option(short) => (arg.long(self.name).allow_negative_numbers(true), short),
            ArgKind::Flag(short) => (arg.long(self.name).action(ArgAction::SetTrue), short),
        };
        let arg = match short {
            Some(short) => arg.short(short),
            None => arg,
        };
        if self.many { arg.action(ArgAction::Append).value_delimiter(',') } else { arg }
    }
}

impl Values {
    /// Returns the value of a required argument.
    pub(super) fn get(&self, name: &str) -> Result<&str> {
        self.find(name).with_context(|| format!("--{name} is required"))
    }

    pub(super) fn find(&self, name: &str) -> Option<&str> {
        self.all(name).first().copied()
    }

    pub(super) fn all(&self, name: &str) -> Vec<&str> {
        self.given.get(name).or(self.looked_up.get(name)).into_iter().flatten().map(String::as_str).collect()
    }

    pub(super) fn is_given(&self, name: &str) -> bool {
        self.given.contains_key(name)
    }

    pub(super) fn set_looked_up(&mut self, name: &'static str, value: String) {
        self.looked_up.insert(name, vec![value]);
    }

    /// Returns a list of names without the spaces around its commas.
    pub(super) fn names(&self, name: &str) -> Vec<&str> {
        self.all(name).into_iter().map(str::trim).collect()
    }

    /// Returns the value of a required argument as an integer.
    pub(super) fn count(&self, name: &str) -> Result<i64> {
        let text = self.get(name)?;
        text.parse().with_context(|| format!("{name} must be a whole number, not '{text}'"))
    }
}

/// Builds no request body. This is the default for `Verb::body`.
pub(super) fn empty(_: &Values) -> Result<Option<Value>> {
    Ok(None)
}

macro_rules! methods {
    ($($function:ident = $method:ident),*) => {
        $(
            /// Defines a command that uses this HTTP method and has no query or body.
            pub(super) const fn $function(
                name: &'static str,
                path: &'static str,
                args: &'static [Arg],
                about: &'static str,
            ) -> Verb {
                let method = Method::$method;
                let query = &[];
                let instead = None;
                let confirmation = None;
                Verb {
                    name, about, method, path, args, query, body: empty, instead, confirmation,
                    note: None, alias: None, expects_topic: false,
                }
            }
        )*
    };
}

methods!(get = Get, put = Put, post = Post, delete = Delete);

impl Verb {
    pub(super) const fn body(self, body: fn(&Values) -> Result<Option<Value>>) -> Self {
        Verb { body, ..self }
    }

    pub(super) const fn query(self, query: &'static [(&'static str, &'static str)]) -> Self {
        Verb { query, ..self }
    }

    /// Uses `path` instead of the default path when the argument `name` is given.
    pub(super) const fn or(self, name: &'static str, path: &'static str) -> Self {
        Verb { instead: Some((name, path)), ..self }
    }

    pub(super) const fn confirmed_by(self, name: &'static str) -> Self {
        Verb { confirmation: Some(name), ..self }
    }

    pub(super) const fn note(self, note: &'static str) -> Self {
        Verb { note: Some(note), ..self }
    }

    pub(super) const fn alias(self, alias: &'static str) -> Self {
        Verb { alias: Some(alias), ..self }
    }

    pub(super) const fn expects_topic(self) -> Self {
        Verb { expects_topic: true, ..self }
    }

    /// Returns the argument that names a cluster, if the user has left it out.
    pub(super) fn omitted_cluster(&self, values: &Values) -> Option<&Arg> {
        self.args.iter().find(|arg| arg.is_cluster && !values.is_given(arg.name))
    }

    pub(super) fn command(&self) -> Command {
        let (first, rest) = self.about.split_at(1);
        let about = format!("{}{rest}", first.to_uppercase());
        Command::new(self.name).about(about).aliases(self.alias).args(self.args.iter().map(Arg::clap))
    }

    /// Returns a warning for each size or duration that has no unit.
    pub(super) fn bare_numbers(&self, matches: &ArgMatches) -> Vec<String> {
        let mut warnings = Vec::new();
        for Arg { name, unit, .. } in self.args {
            if let Some(unit) = unit
                && let Some(text) = matches.get_one::<String>(name)
                && text.parse::<u64>().is_ok_and(|number| number > 0)
            {
                warnings.push(format!("--{name} {text} has no unit, so it counts in {unit}."));
            }
        }
        warnings
    }

    pub(super) fn values(&self, matches: &ArgMatches) -> Values {
        let mut values = BTreeMap::new();
        for arg in self.args {
            let given: Vec<String> = match arg.place {
                ArgKind::Flag(_) => {
                    matches.get_flag(arg.name).then(|| "true".to_owned()).into_iter().collect()
                }
                _ => matches.get_many(arg.name).map(|all| all.cloned().collect()).unwrap_or_default(),
            };
            if !given.is_empty() {
                values.insert(arg.name, given);
            }
        }
        Values { given: values, looked_up: BTreeMap::new() }
    }

    /// Builds the REST request from the values of the arguments.
    pub(super) fn call(&self, values: &Values) -> Result<Call> {
        let template = match self.instead {
            Some((name, path)) if values.find(name).is_some() => path,
            _ => self.path,
        };
        let is_absolute = ["/lookup/", "/admin/v3/", "/api/"].iter().any(|root| template.starts_with(root));
        let root = if is_absolute { "" } else { "/admin/v2" };
        let mut path = format!("{root}{}", path::fill(template, values)?);
        let mut separator = '?';
        for (name, key) in self.query {
            if let Some(value) = values.find(name) {
                path.extend([separator]);
                path.push_str(key);
                path.push('=');
                path.push_str(&path::encode(value));
                separator = '&';
            }
        }
        let is_preview = self.confirmation.is_some_and(|name| values.find(name).is_none());
        let method = if is_preview { Method::Get } else { self.method };
        Ok(Call { method, path, body: (self.body)(values)? })
    }

    /// Checks that every name in the path templates and the query is a declared argument.
    #[cfg(test)]
    pub(super) fn check(&self) -> Result<()> {
        let paths = [Some(self.path), self.instead.map(|(_, path)| path)];
        let known = |name: &str| name == IS_PARTITIONED || self.args.iter().any(|arg| arg.name == name);
        for name in paths.into_iter().flatten().flat_map(path::names) {
            if !known(path::argument_of(name)) {
                anyhow::bail!("{{{name}}} is not a declared argument");
            }
        }
        for name in self.query.iter().map(|(name, _)| name).chain(self.instead.iter().map(|(name, _)| name)) {
            if !known(name) {
                anyhow::bail!("{name} is not a declared argument");
            }
        }
        Ok(())
    }
}
