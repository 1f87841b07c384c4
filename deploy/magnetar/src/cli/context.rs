//! Implements `magnetar context`, which saves, lists and selects contexts.

use anyhow::Result;
use magnetar_tools::admin::Rest;
use magnetar_tools::contexts::Contexts;
use magnetar_tools::login::Login;
use magnetar_tools::output;

use crate::env_vars;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Save a cluster's addresses and credentials under a name, replacing any context of that name
    Set {
        /// Name of the context
        name: String,
        /// URL of the cluster's REST API, e.g. https://broker:8443
        #[arg(long, value_name = "URL")]
        admin_url: String,
        /// Service URL for clients, e.g. pulsar+ssl://broker:6651
        #[arg(long, value_name = "URL")]
        service_url: String,
        #[command(flatten)]
        login: Login,
    },
    /// Select the context that admin, client, perf, doctor and bundle use by default
    Use {
        /// Name of the context; omit it to use no context
        name: Option<String>,
    },
    /// List the saved contexts; an asterisk marks the current one
    List,
    /// Delete a saved context
    Remove {
        /// Name of the context
        name: String,
    },
}

pub(super) fn run(verb: Verb) -> Result<()> {
    let mut contexts = Contexts::load(&env_vars::variable)?;
    match verb {
        Verb::List => return list(&contexts),
        Verb::Set { name, admin_url, service_url, login } => {
            let mut flags = login.flags()?;
            Rest::new(&admin_url, login)?;
            flags.extend([("admin-url".into(), admin_url), ("service-url".into(), service_url)]);
            contexts.saved.insert(name, flags);
        }
        Verb::Use { name } => {
            name.as_ref().map(|name| contexts.find(name)).transpose()?;
            contexts.current = name;
        }
        Verb::Remove { name } => {
            contexts.find(&name)?;
            contexts.saved.remove(&name);
            contexts.current.take_if(|current| *current == name);
        }
    }
    contexts.save()
}

fn list(contexts: &Contexts) -> Result<()> {
    contexts.saved.iter().try_for_each(|(name, flags)| {
        let mark = if contexts.current.as_ref() == Some(name) { '*' } else { ' ' };
        output::print(
            &flags
                .iter()
                .fold(format!("{mark} {name} "), |line, (flag, value)| format!("{line} --{flag} {value}")),
        )
    })
}
