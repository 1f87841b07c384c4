//! Finds environment variables that resemble a setting but that no command reads, and judges what ignoring them would risk.

use magnetar_common::text::similar;

use super::{ROLES, variable};

/// The starts of the words that mark a variable as one that concerns security.
const SECURITY_WORDS: [&str; 5] = ["AUTH", "TLS", "CREDENTIAL", "SECRETS", "SUPERUSER"];

/// A variable that resembles a setting, and that no command reads.
pub struct Misspelt {
    pub name: String,
    pub hint: String,
    pub risk: Risk,
}

/// The risk of ignoring a variable. Applications may define such variables for their own purposes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Risk {
    None,
    /// The variable may be meant to turn authentication on.
    StayingOpen,
    /// The variable is clearly meant to be one of a server's security settings.
    MissingProtection,
}

impl Misspelt {
    pub fn warning(&self) -> String {
        format!("{} is not a known setting and is ignored; {}", self.name, self.hint)
    }
}

/// Returns the variables in `names` that resemble a setting of the command `word` but that no command reads.
pub fn misspelt(root: &clap::Command, word: &str, names: &[String]) -> Vec<Misspelt> {
    let Some(command) = root.find_subcommand(word) else { return Vec::new() };
    let own = variables(command);
    let all: Vec<_> = root.get_subcommands().flat_map(variables).collect();
    // Kubernetes defines several such variables for each Service.
    let is_of_service = |name: &str| {
        ["_SERVICE_HOST", "_SERVICE_PORT", "_PORT_"].iter().any(|part| name.contains(part))
            || std::env::var(name).is_ok_and(|value| value.starts_with("tcp://"))
    };
    let unknown = names.iter().filter(|name| !all.contains(name) && !is_of_service(name));
    unknown.filter_map(|name| judge(name, word, &own)).collect()
}

/// Compares a variable with those of the command `word`. Returns `None` if it resembles none of them.
fn judge(name: &str, word: &str, own: &[String]) -> Option<Misspelt> {
    let prefix = variable(word, "");
    let known = own.iter().filter_map(|known| known.strip_prefix("MAGNETAR_"));
    let upper = name.to_uppercase().replace('-', "_");
    let typed = upper.strip_prefix("MAGNETAR_")?;
    let ending = format!("_{}", upper.strip_prefix(&prefix).unwrap_or(typed));
    // The role may be missing from the name, or be another one.
    let setting = ROLES.iter().find_map(|role| upper.strip_prefix(&variable(role, ""))).unwrap_or(typed);
    let settings = own.iter().filter_map(|known| known.strip_prefix(&prefix));
    let typo = closest(typed, known.clone()).or_else(|| {
        let meant = variable(word, closest(setting, settings.clone())?);
        known.clone().find(|known| meant.ends_with(known))
    });
    let near = known.clone().find(|known| *known == typed || known.ends_with(&ending)).or(typo);
    let hint = match near {
        Some(near) => format!("did you mean MAGNETAR_{near}?"),
        None if upper.starts_with(&prefix)
            || SECURITY_WORDS.iter().any(|start| setting.starts_with(start)) =>
        {
            format!("`magnetar {word} --help` lists the settings")
        }
        None => return None,
    };
    let is_for_security = concerns_security(near.unwrap_or(setting));
    let is_for_a_server = setting != typed || settings.clone().any(|known| known == setting);
    // A single word such as PASSWORD ends many names, and says too little.
    let is_vague = !setting.contains('_') && typo.is_none() && !concerns_security(setting);
    let risk = if !ROLES.contains(&word) {
        Risk::None
    } else if is_for_security && is_for_a_server {
        Risk::MissingProtection
    } else if (is_for_security && !is_vague) || typed == "CONFIG" {
        Risk::StayingOpen
    } else {
        Risk::None
    };
    Some(Misspelt { name: name.to_owned(), hint, risk })
}

fn concerns_security(name: &str) -> bool {
    name.split('_').any(|part| SECURITY_WORDS.iter().any(|word| part.starts_with(word)))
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
