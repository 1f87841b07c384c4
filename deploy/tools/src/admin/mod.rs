//! Implements `magnetar admin NOUN VERB` with pulsar-admin's command names, over the admin REST API of a
//! Magnetar or Pulsar broker.
//!
//! Each command is a table entry with a method, a path and a body. Responses are printed generically, so a
//! command does not depend on its response's structure.

mod call;
mod convert;
mod deletion;
mod gathered;
mod lookups;
mod members;
mod output;
mod path;
mod planning;
mod pools;
mod readers;
pub mod replicas;
mod sizing;
mod summary;
pub mod top;
mod upgrade;
pub mod usage;
mod verb;
mod verbs;

use clap::{ArgMatches, Command, FromArgMatches};

pub use self::call::{Call, Method, REQUESTS_AT_A_TIME, Refused, Rest};
pub use self::output::Output;
pub use self::path::{encode, topic_path};
pub(crate) use self::planning::Planned;
use self::verb::{Values, Verb};
pub use self::verbs::LIMITS;
use crate::plan::{Approval, Plan};

/// A parsed admin command, ready to be sent.
#[derive(Clone, Debug)]
pub struct Request {
    /// The command's name for error messages, e.g. "topics stats".
    what: String,
    call: Call,
    verb: &'static Verb,
    values: Values,
    /// The warnings about sizes and durations without a unit, which need consent.
    bare_numbers: Vec<String>,
    /// The other warnings about the arguments.
    warnings: Vec<String>,
}

pub struct Reply {
    pub text: String,
    /// Whether the part of a broker or a partition is missing.
    pub is_partial: bool,
}

impl Request {
    /// Returns the plan of the request, or `None` if it only reads. Blocks.
    pub fn plan(&self, rest: &Rest, approval: Approval) -> anyhow::Result<Option<Plan>> {
        if self.call.method == Method::Get {
            return Ok(None);
        }
        let mut plan = self.call.plan(rest, approval).map_err(|error| error.context(self.what.clone()))?;
        plan.warnings.splice(0..0, self.bare_numbers.iter().chain(&self.warnings).cloned());
        plan.needs_consent |= !self.bare_numbers.is_empty();
        Ok(Some(plan))
    }

    /// Sends the request, follows redirects to the owning broker, and returns what to print. Blocks, and
    /// does not retry.
    pub fn run(&self, rest: &Rest, output: Output) -> anyhow::Result<Reply> {
        let response = rest.exchange(&self.call).map_err(|error| error.context(self.what.clone()))?;
        if let Some(note) = self.verb.note {
            crate::output::note(note);
        }
        Ok(Reply { text: output.text(&response.text), ..response })
    }
}

impl clap::Subcommand for Request {
    fn augment_subcommands(command: Command) -> Command {
        verbs::NOUNS.iter().fold(command.subcommand_required(true), |command, (noun, about, verbs)| {
            let verbs = verbs.iter().copied().flatten().map(Verb::command);
            command.subcommand(
                Command::new(*noun)
                    .about(*about)
                    .subcommand_required(true)
                    .arg_required_else_help(true)
                    .subcommands(verbs),
            )
        })
    }

    fn augment_subcommands_for_update(command: Command) -> Command {
        Self::augment_subcommands(command)
    }

    fn has_subcommand(name: &str) -> bool {
        verbs::NOUNS.iter().any(|(noun, ..)| *noun == name)
    }
}

impl FromArgMatches for Request {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        use clap::error::ErrorKind;
        let missing = || {
            clap::Error::raw(
                ErrorKind::MissingSubcommand,
                "a command group and a command are required, e.g. `topics list`",
            )
        };
        let (noun, of_noun) = matches.subcommand().ok_or_else(missing)?;
        let (name, of_verb) = of_noun.subcommand().ok_or_else(missing)?;
        let verb = verbs::find(noun, name).ok_or_else(missing)?;
        let what = format!("{noun} {name}");
        let mut values = verb.values(of_verb);
        if let Some(arg) = verb.omitted_cluster(&values) {
            // The other arguments are checked before a broker is asked for the name.
            values.set_looked_up(arg.name, String::new());
        }
        let call = verb
            .call(&values)
            .map_err(|error| clap::Error::raw(ErrorKind::ValueValidation, format!("{what}: {error}")))?;
        Ok(Request {
            what,
            call,
            verb,
            values,
            bare_numbers: verb.bare_numbers(of_verb),
            warnings: Vec::new(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Subcommand;

    use super::*;

    fn call(line: &str) -> Result<String, clap::Error> {
        let command = Request::augment_subcommands(Command::new("admin"));
        let matches = command.try_get_matches_from(line.split_whitespace())?;
        Request::from_arg_matches(&matches).map(|request| request.call.to_string())
    }

    #[test]
    fn the_table_of_verbs_is_consistent() {
        Request::augment_subcommands(Command::new("admin")).debug_assert();
        for (noun, _, verbs) in verbs::NOUNS.iter() {
            for verb in verbs.iter().copied().flatten() {
                verb.check().unwrap_or_else(|error| panic!("{noun} {}: {error}", verb.name));
            }
        }
    }

    #[test]
    fn a_verb_is_the_request_that_pulsar_admin_makes() {
        for (line, request) in [
            ("admin brokers list standalone", "GET /admin/v2/brokers/standalone"),
            ("admin topics stats t", "GET /admin/v2/persistent/public/default/t/stats"),
            ("admin topics stats a/b/x%2Fy", "GET /admin/v2/persistent/a/b/x%252Fy/stats"),
            ("admin topics unload non-persistent://a/b/c", "PUT /admin/v2/non-persistent/a/b/c/unload"),
            (
                "admin topics create-partitioned-topic t -p 3",
                "PUT /admin/v2/persistent/public/default/t/partitions 3",
            ),
            ("admin topics delete t --force", "DELETE /admin/v2/persistent/public/default/t?force=true"),
            ("admin brokers list", "GET /admin/v2/brokers"),
            ("admin topics create t", "PUT /admin/v2/persistent/public/default/t"),
            ("admin topics create t -p 3", "PUT /admin/v2/persistent/public/default/t/partitions 3"),
            ("admin topics lookup t", "GET /lookup/v2/topic/persistent/public/default/t"),
            (
                "admin topics reset-cursor t -s a/b -t 2m --now 1000000",
                "POST /admin/v2/persistent/public/default/t/subscription/a%2Fb/resetcursor/880000",
            ),
            ("admin namespaces create a/b", "PUT /admin/v2/namespaces/a/b"),
            (
                "admin namespaces set-retention a/b --size 1G --time 3h",
                r#"POST /admin/v2/namespaces/a/b/retention {"retentionSizeInMB":1024,"retentionTimeInMinutes":180}"#,
            ),
            (
                "admin tenants create acme --allowed-clusters x,y -r me",
                r#"PUT /admin/v2/tenants/acme {"adminRoles":["me"],"allowedClusters":["x","y"]}"#,
            ),
            (
                "admin namespaces unload a/b --bundle 0x00000000_0x40000000",
                "PUT /admin/v2/namespaces/a/b/0x00000000_0x40000000/unload",
            ),
            ("admin namespaces unload a/b", "PUT /admin/v2/namespaces/a/b/unload"),
        ] {
            assert_eq!(call(line).unwrap_or_else(|error| panic!("{line}: {error}")), request, "{line}");
        }
    }

    #[test]
    fn invalid_arguments_are_refused_before_anything_is_sent() {
        for (line, reason) in [
            ("admin topics stats a/b", "persistent://tenant/namespace/topic"),
            ("admin namespaces create justone", "tenant/namespace"),
            ("admin topics create-partitioned-topic t -p many", "many"),
            ("admin namespaces set-retention a/b --size big --time 1h", "big"),
        ] {
            let error = call(line).unwrap_err().to_string();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }
}
