//! Groups the commands of each help page by task, and adds examples.
//!
//! The parser and the reference of the commands use this module. It never changes what a command line means.

mod pages;

use std::fmt::Write as _;

use clap::Command;
use clap::builder::StyledStr;
use magnetar_broker_topic::policies::scalars;

use self::pages::{Group, LIMITS, OTHER_POLICIES, PAGES, Page};

const TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}{all-args}";

/// The title for the commands that no group names.
const UNGROUPED: &str = "Commands";

/// One titled part of a list of commands.
pub(super) struct Section<'a> {
    pub(super) title: String,
    pub(super) commands: Vec<&'a Command>,
}

/// Returns the command with the help pages of [`PAGES`]. `path` is its full name, such as "magnetar admin".
pub(super) fn grouped(command: Command, path: &str) -> Command {
    let Some(page) = find(path) else { return command };
    let text = render(&command, page);
    let options = if command.get_arguments().next().is_some() { " [OPTIONS]" } else { "" };
    let mut usage = format!("{path}{options} <COMMAND>");
    if !command.is_subcommand_required_set() {
        usage = format!("{path}{options}\n       {path} <COMMAND>");
    }
    // clap has only one list of commands, so it is hidden.
    command.help_template(TEMPLATE).before_help(text).override_usage(usage).mut_subcommands(|command| {
        let path = format!("{path} {}", command.get_name());
        grouped(command.hide(true), &path)
    })
}

fn find(path: &str) -> Option<&'static Page> {
    PAGES.iter().find(|page| page.path == path)
}

/// Returns the subcommands of a command by task. A policy's `set-…` stands for its `get-…` and `remove-…`.
pub(super) fn sections<'a>(command: &'a Command, path: &str) -> Vec<Section<'a>> {
    let mut others = Vec::from_iter(command.get_subcommands().filter(|command| !command.is_hide_set()));
    let mut take =
        |name: &str| Some(others.remove(others.iter().position(|other| other.get_name() == name)?));
    take("help");
    let mut sections = Vec::new();
    for group in find(path).map_or(&[][..], |page| page.groups) {
        let mut commands = Vec::new();
        for name in names_in(group) {
            commands.extend(take(&name));
            if let Some(policy) = name.strip_prefix("set-").filter(|_| group.has_policies) {
                take(&format!("get-{policy}"));
                take(&format!("remove-{policy}"));
            }
        }
        let note = if group.has_policies { " (each set-… has a get-… and a remove-…)" } else { "" };
        sections.push(Section { title: format!("{}{note}", group.title), commands });
    }
    sections.push(Section { title: UNGROUPED.to_owned(), commands: others });
    sections.retain(|section| !section.commands.is_empty());
    sections
}

/// Returns the names of a group's commands. The page may lack some of those from the table of policies.
fn names_in(group: &Group) -> Vec<String> {
    let mut names = Vec::from_iter(group.commands.split_whitespace().map(str::to_owned));
    for (_, scalar) in scalars().filter(|_| group.has_policies) {
        if group.title == if scalar.name.starts_with("max-") { LIMITS } else { OTHER_POLICIES } {
            names.push(format!("set-{}", scalar.name));
        }
    }
    names
}

fn render(command: &Command, page: &Page) -> StyledStr {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let mut text = StyledStr::new();
    let _ = write!(text, "{header}Examples:{header:#}");
    for example in page.examples {
        let _ = write!(text, "\n  {} {example}", page.path);
    }
    for Section { title, commands } in sections(command, page.path) {
        let _ = write!(text, "\n\n{header}{title}:{header:#}");
        let width = commands.iter().map(|command| command.get_name().len()).max().unwrap_or(0);
        for command in commands {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = write!(text, "\n  {literal}{:<width$}{literal:#}  {about}", command.get_name());
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::CommandFactory;

    use super::*;
    use crate::cli::{Cli, ParseError, parse};

    /// The longest list of commands that needs no groups.
    const UNGROUPED_MAX: usize = 7;

    fn check_groups(command: &Command, path: &str) {
        let groups = find(path).map_or(&[][..], |page| page.groups);
        for section in sections(command, path).iter().filter(|section| section.title == UNGROUPED) {
            let names = Vec::from_iter(section.commands.iter().map(|command| command.get_name()));
            assert!(
                groups.is_empty() && names.len() <= UNGROUPED_MAX,
                "`{path}` has {names:?} in no group; add them to deploy/magnetar/src/cli/help/pages.rs"
            );
        }
        let exists = |name: &str| command.find_subcommand(name).is_some();
        for group in groups {
            for name in group.commands.split_whitespace() {
                assert!(exists(name), "`{path} {name}` is in a group, and does not exist");
                if let Some(policy) = name.strip_prefix("set-").filter(|_| group.has_policies) {
                    let is_whole = exists(&format!("get-{policy}")) && exists(&format!("remove-{policy}"));
                    assert!(is_whole, "`{path} {name}` lacks its get-… or its remove-…");
                }
            }
        }
        for command in command.get_subcommands() {
            check_groups(command, &format!("{path} {}", command.get_name()));
        }
    }

    fn words(line: &str) -> Vec<OsString> {
        line.split_whitespace().map(OsString::from).collect()
    }

    #[test]
    fn every_command_of_a_long_list_is_in_a_group() {
        check_groups(&Cli::command(), "magnetar");
    }

    #[test]
    fn every_page_shows_examples_that_parse() {
        for page in PAGES {
            let Err(ParseError::Help(help)) = parse(&words(&format!("{} --help", page.path)), |_| None)
            else {
                panic!("`{}` has no help", page.path);
            };
            assert!(!page.examples.is_empty(), "`{}` has no example", page.path);
            for example in page.examples {
                let line = format!("{} {example}", page.path);
                assert!(help.to_string().contains(&line), "{line} is not in:\n{help}");
                if let Err(error) = parse(&words(&line), |_| None) {
                    panic!("{line}: {error:?}");
                }
            }
        }
    }
}
