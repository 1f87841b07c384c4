//! Generates the flags in `docs/reference/configuration.md` and the commands in `docs/reference/commands.md` from the clap
//! definitions, and tests that the pages are up to date.
//!
//! The generator reads the definitions before environment variables and the config file are applied, so its
//! output is the same on every machine.

use std::path::Path;

use clap::CommandFactory;
use magnetar_tools::settings::ROLES;

use super::{Cli, help};

/// The environment variable that makes the test rewrite the page instead of comparing it.
const UPDATE_VARIABLE: &str = "MAGNETAR_UPDATE_DOCS";

/// The Markdown cells of one table row.
#[derive(PartialEq)]
struct Row {
    usage: String,
    default: String,
    description: String,
}

/// All definitions of one flag name.
struct Flag {
    name: String,
    /// The heading under which `--help` lists the flag, if any.
    heading: Option<String>,
    /// The roles that have the flag, in the order of [`ROLES`].
    roles: Vec<&'static str>,
    /// Each distinct definition, with the roles that use it.
    variants: Vec<(Row, Vec<&'static str>)>,
}

impl Row {
    fn new(name: &str, arg: &clap::Arg) -> Self {
        let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
        let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
        // A default that clap does not know is described at the end of the help text.
        let described = help.strip_suffix(']').and_then(|help| help.rsplit_once(" [default: "));
        let values: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
        let (description, default) = match described {
            Some((description, default)) => (description, markdown(default)),
            None if values.is_empty() => (help.as_str(), String::new()),
            None => (help.as_str(), format!("`{}`", values.join(","))),
        };
        let usage = format!("`--{name}{}`", placeholder(arg)).replace('|', "\\|");
        Self { usage, default, description: markdown(description) }
    }
}

/// Returns the text that follows a flag's name in the reference, such as ` FILE`. A switch has none.
fn placeholder(arg: &clap::Arg) -> String {
    let needs_value = arg.get_num_args().is_some_and(|count| count.min_values() > 0);
    let list = if arg.get_value_delimiter().is_some() { ",…" } else { "" };
    match arg.get_value_names() {
        Some([name, ..]) if needs_value => format!(" {name}{list}"),
        _ => String::new(),
    }
}

/// Converts help text to the content of a table cell. Flags and URL patterns become code spans.
fn markdown(help: &str) -> String {
    let convert = |word: &str| {
        let code = word.trim_start_matches('(');
        let code = if code.ends_with("...") { code } else { code.trim_end_matches([',', ';', '.', ')']) };
        if code.starts_with("--") || code.contains("://") {
            word.replacen(code, &format!("`{code}`"), 1)
        } else {
            word.replace('<', "&lt;")
        }
    };
    help.split(' ').map(convert).collect::<Vec<_>>().join(" ").replace('|', "\\|")
}

/// Returns the flags of all server roles, in the order of their first definition.
fn flags() -> Vec<Flag> {
    let mut command = Cli::command();
    command.build();
    let mut flags: Vec<Flag> = Vec::new();
    for role in ROLES {
        for arg in command.find_subcommand(role).expect("every role is a subcommand").get_arguments() {
            let Some(name) = arg.get_long().filter(|name| *name != "help") else { continue };
            // The page derives variable names and file keys from the flag, but the parser derives them from
            // the id.
            assert_eq!(arg.get_id().as_str().replace('_', "-"), name, "a flag's id must match its name");
            let index = flags.iter().position(|flag| flag.name == name).unwrap_or_else(|| {
                let heading = arg.get_help_heading().map(str::to_owned);
                flags.push(Flag { name: name.to_owned(), heading, roles: Vec::new(), variants: Vec::new() });
                flags.len() - 1
            });
            let flag = &mut flags[index];
            flag.roles.push(role);
            let row = Row::new(name, arg);
            match flag.variants.iter_mut().find(|(known, _)| *known == row) {
                Some((_, roles)) => roles.push(role),
                None => flag.variants.push((row, vec![role])),
            }
        }
    }
    flags
}

/// Returns the title of the section that lists a flag, such as "Standalone and broker: Kafka protocol".
fn section_title(flag: &Flag) -> String {
    let mut title = match flag.roles[..] {
        [role] => format!("{role} only"),
        [first, second] => format!("{first} and {second}"),
        _ => "all roles".to_owned(),
    };
    title[..1].make_ascii_uppercase();
    match &flag.heading {
        Some(heading) => format!("{title}: {heading}"),
        None => title,
    }
}

/// Returns the generated part of the page. Flags that more roles share come first.
fn reference() -> String {
    let mut flags = flags();
    flags.sort_by_key(|flag| {
        let roles = ROLES.map(|role| !flag.roles.contains(&role));
        (ROLES.len() - flag.roles.len(), roles, flag.heading.clone())
    });
    let mut text = String::new();
    for section in flags.chunk_by(|a, b| section_title(a) == section_title(b)) {
        text += &format!("\n### {}\n\n", section_title(&section[0]));
        text += "| Flag | Default | Description |\n|---|---|---|\n";
        for flag in section {
            for (Row { usage, default, description }, roles) in &flag.variants {
                let only =
                    if *roles == flag.roles { String::new() } else { format!(" ({})", roles.join(", ")) };
                text += &format!("| {usage}{only} | {default} | {description} |\n");
            }
        }
    }
    text + "\n"
}

/// The largest number of optional flags that the reference names for one command.
const OPTIONAL_FLAGS_MAX: usize = 6;

/// Returns a command's name with its arguments. Flags that it shares with its siblings are left out.
fn synopsis(command: &clap::Command) -> String {
    let mut words = vec![command.get_name().to_owned()];
    if command.has_subcommands() || ROLES.contains(&command.get_name()) {
        return words.join(" ");
    }
    for arg in command.get_positionals() {
        let name =
            arg.get_value_names().and_then(<[_]>::first).map_or(arg.get_id().as_str(), |name| name.as_str());
        words.push(if arg.is_required_set() {
            name.to_uppercase()
        } else {
            format!("[{}]", name.to_uppercase())
        });
    }
    let mut optional = Vec::new();
    for arg in command.get_arguments().filter(|arg| !arg.is_global_set() && !arg.is_hide_set()) {
        if let Some(name) = arg.get_long() {
            (if arg.is_required_set() { &mut words } else { &mut optional }).push(format!("--{name}"));
        }
    }
    match optional.len() {
        0 => {}
        1..=OPTIONAL_FLAGS_MAX => words.push(format!("[{}]", optional.join(" "))),
        _ => words.push("[…]".to_owned()),
    }
    words.join(" ")
}

/// Returns the table of a command's subcommands, followed by their own tables.
fn commands(command: &clap::Command, path: &str) -> String {
    let mut text = format!("\n## {path}\n\n| Command | Description |\n|---|---|\n");
    let mut below = String::new();
    let sections = help::sections(command, path);
    for section in &sections {
        if sections.len() > 1 {
            text += &format!("| **{}** | |\n", section.title);
        }
        for command in &section.commands {
            let path = format!("{path} {}", command.get_name());
            let mut usage = format!("`{}`", synopsis(command));
            if command.has_subcommands() {
                usage = format!("[{usage}](#{})", path.replace(' ', "-"));
                below += &commands(command, &path);
            }
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            text += &format!("| {usage} | {} |\n", markdown(&about));
        }
    }
    text + &below
}

/// Compares the text between the markers of a page with `expected`, or replaces it.
fn check_page(name: &str, part: &str, expected: &str) {
    let begin = format!("<!-- BEGIN GENERATED {part}: edit deploy/magnetar/src/cli, not this part -->\n");
    let end = format!("<!-- END GENERATED {part} -->\n");
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference").join(name);
    let page = std::fs::read_to_string(&path).expect("the page is readable");
    let (before, rest) = page.split_once(&begin).expect("the page has the BEGIN marker");
    let (actual, after) = rest.split_once(&end).expect("the page has the END marker");
    if std::env::var_os(UPDATE_VARIABLE).is_some() {
        std::fs::write(&path, [before, &begin, expected, &end, after].concat())
            .expect("the page is writable");
    } else {
        assert!(
            actual == expected,
            "docs/reference/{name} does not match the program; regenerate it with \
             `{UPDATE_VARIABLE}=1 cargo test -p magnetar reference`"
        );
    }
}

#[test]
fn the_configuration_reference_is_up_to_date() {
    check_page("configuration.md", "FLAGS", &reference());
}

#[test]
fn the_command_reference_is_up_to_date() {
    check_page("commands.md", "COMMANDS", &(commands(&Cli::command(), "magnetar") + "\n"));
}

#[test]
fn help_text_becomes_a_valid_table_cell() {
    assert_eq!(markdown("needs --tls-cert; a|b <c>"), "needs `--tls-cert`; a\\|b &lt;c>");
    assert_eq!(markdown("(--bind) or etcd:https://..."), "(`--bind`) or `etcd:https://...`");
}
