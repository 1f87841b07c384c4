//! Implements `magnetar credentials`, which creates and maintains everything that secures a cluster.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use magnetar_common::Environment;

use crate::credentials::{Directory, Folder, Holder, LIFETIME};
use crate::output;

/// The longest lifetime that a certificate may have.
const LIFETIME_MAX: Duration = Duration::from_secs(3_650 * 86_400);

const SERVER_HELP: &str = "Host names, IP addresses and wildcards of one server, comma-separated. The first one names the \
     folder, and the server advertises it. All roles on a host, and its etcd, can share a folder";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Create an authority, a folder for each server and one for the first administrator; existing ones are kept
    Create {
        /// Directory for all credentials; created if it does not exist
        dir: PathBuf,
        #[arg(required = true, value_name = "SERVER", value_parser = Holder::server, help = SERVER_HELP)]
        servers: Vec<Holder>,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Create the folder of a further server, or add names to a server's certificate
    AddServer {
        /// Directory that `create` has written
        dir: PathBuf,
        #[arg(required = true, value_name = "SERVER", value_parser = Holder::server, help = SERVER_HELP)]
        servers: Vec<Holder>,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Create a folder with a client certificate, which only brokers accept
    AddClient {
        /// Directory that `create` has written
        dir: PathBuf,
        /// Role that the certificate authenticates
        #[arg(value_parser = Holder::client)]
        role: Holder,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Replace certificates with new ones; the earlier ones stay valid until they expire
    Renew {
        /// Directory that `create` has written
        dir: PathBuf,
        /// Names of the folders to renew [default: all]
        #[arg(value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Revoke all certificates of a server or a client, and update the revocation lists in the other folders
    Revoke {
        /// Directory that `create` has written
        dir: PathBuf,
        /// Name of the folder, which is deleted
        name: String,
    },
    /// List the servers and clients, and when their certificates expire
    List {
        /// Directory that `create` has written
        dir: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Lifetime {
    /// Lifetime of the new certificates (s, m, h, d) [default: 730d]
    #[arg(long, value_name = "TIME", value_parser = lifetime)]
    expires_in: Option<Duration>,
}

impl Lifetime {
    fn get(&self) -> Duration {
        self.expires_in.unwrap_or(LIFETIME)
    }
}

fn lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = super::units::positive_duration(text)?;
    if lifetime > LIFETIME_MAX { Err("must be at most 3650d".into()) } else { Ok(lifetime) }
}

pub(crate) fn run(verb: Verb) -> Result<()> {
    let env = Environment::system();
    match verb {
        Verb::Create { dir, servers, lifetime } => report(
            &Directory::open_or_create(&dir, env)?.set_up(servers, lifetime.get())?,
            "Give each server its folder with --credentials, and the command line the folder admin. The folder authority \
             can sign for anyone, so keep it off the servers, and keep a copy.",
        ),
        Verb::AddServer { dir, servers, lifetime } => report(
            &Directory::open(&dir, env)?.add(servers, lifetime.get())?,
            "Give each server its folder with --credentials. The other servers need no change.",
        ),
        Verb::AddClient { dir, role, lifetime } => report(
            &Directory::open(&dir, env)?.add(vec![role], lifetime.get())?,
            "Applications need ca.crt, tls.crt and tls.key, and the command line takes the folder with --credentials.",
        ),
        Verb::Renew { dir, names, lifetime } => report(
            &Directory::open(&dir, env)?.renew(&names, lifetime.get())?,
            "Copy each folder over the one in use. Servers need no restart.",
        ),
        Verb::Revoke { dir, name } => report(
            &Directory::open(&dir, env)?.revoke(&name)?,
            "A server refuses the certificates once you have copied its folder over the one in use. It needs no restart.",
        ),
        Verb::List { dir } => list(&Directory::open(&dir, env)?),
    }
}

/// Prints the paths of the folders that were written, and what to do with them.
fn report(written: &[Folder], next_step: &str) -> Result<()> {
    for folder in written {
        output::print(&folder.path().display().to_string())?;
    }
    output::note(if written.is_empty() { "No folder had to be written." } else { next_step });
    Ok(())
}

fn list(directory: &Directory) -> Result<()> {
    let certificates = directory.certificates();
    let width = certificates.iter().map(|issued| issued.holder.name.len()).max().unwrap_or(0);
    for issued in certificates {
        let Holder { name, hosts } = &issued.holder;
        let kind = if issued.holder.is_server() { "server" } else { "client" };
        let state = match issued.revoked_s {
            Some(_) => "revoked".to_owned(),
            None => format!("expires {}", humantime::format_rfc3339_seconds(issued.expires())),
        };
        output::print(format!("{name:<width$}  {kind}  {state:<28}  {}", hosts.join(",")).trim_end())?;
    }
    Ok(())
}
