//! Implements `magnetar credentials`, which creates and maintains everything that secures a cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use magnetar_common::Environment;
use magnetar_tools::credentials::{Directory, Folder, Holder, LIFETIME, Secrets};
use magnetar_tools::output;

/// The longest lifetime that a certificate may have.
const LIFETIME_MAX: Duration = Duration::from_secs(3_650 * 86_400);

const SERVER_HELP: &str = "Host names, IP addresses and wildcards of one server, comma-separated. The first one names the \
     folder, and the server advertises it. All roles on a host, and its etcd, can share a folder";

/// Arguments of `magnetar credentials`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Verb,
    /// In a Kubernetes pod, keep each folder in the Secret PREFIX-FOLDER-credentials; DIR then only holds temporary files
    #[arg(long, global = true, value_name = "PREFIX")]
    kubernetes_secrets: Option<String>,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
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
struct Lifetime {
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
    let lifetime = magnetar_tools::units::positive_duration(text)?;
    if lifetime > LIFETIME_MAX { Err("must be at most 3650d".into()) } else { Ok(lifetime) }
}

impl Verb {
    fn dir(&self) -> &Path {
        match self {
            Self::Create { dir, .. }
            | Self::AddServer { dir, .. }
            | Self::AddClient { dir, .. }
            | Self::Renew { dir, .. }
            | Self::Revoke { dir, .. }
            | Self::List { dir } => dir,
        }
    }

    /// Changes the directory `dir`. Returns the folders that were written, and what their user must do next.
    fn apply(&self, dir: &Path) -> Result<(Vec<Folder>, &'static str)> {
        let env = Environment::system();
        Ok(match self {
            Self::Create { servers, lifetime, .. } => (
                Directory::open_or_create(dir, env)?.set_up(servers.clone(), lifetime.get())?,
                "Give each server its folder with --credentials, and the command line the folder admin. The folder authority \
                 can sign for anyone, so keep it off the servers, and keep a copy.",
            ),
            Self::AddServer { servers, lifetime, .. } => (
                Directory::open(dir, env)?.add(servers.clone(), lifetime.get())?,
                "Give each server its folder with --credentials. The other servers need no change.",
            ),
            Self::AddClient { role, lifetime, .. } => (
                Directory::open(dir, env)?.add(vec![role.clone()], lifetime.get())?,
                "Applications need ca.crt, tls.crt and tls.key, and the command line takes the folder with --credentials.",
            ),
            Self::Renew { names, lifetime, .. } => (
                Directory::open(dir, env)?.renew(names, lifetime.get())?,
                "Copy each folder over the one in use. Servers need no restart.",
            ),
            Self::Revoke { name, .. } => (
                Directory::open(dir, env)?.revoke(name)?,
                "A server refuses the certificates once you have copied its folder over the one in use. It needs no restart.",
            ),
            Self::List { .. } => (Vec::new(), ""),
        })
    }
}

pub(crate) async fn run(Args { verb, kubernetes_secrets }: Args) -> Result<()> {
    let env = Environment::system();
    let secrets = kubernetes_secrets.map(|prefix| Secrets::new(prefix, env.random.clone())).transpose()?;
    match (&verb, secrets) {
        (Verb::List { dir }, None) => list(&Directory::open(dir, env)?),
        (Verb::List { dir }, Some(secrets)) => {
            let copy = secrets.load(dir).await?;
            list(&Directory::open(copy.path(), env)?)
        }
        (_, None) => {
            let (written, next_step) = verb.apply(verb.dir())?;
            report(&written, next_step)
        }
        (_, Some(secrets)) => {
            let written = secrets.change(verb.dir(), |copy| verb.apply(copy).map(drop)).await?;
            for name in &written {
                output::print(&format!("secret/{name}"))?;
            }
            if written.is_empty() {
                output::note("No Secret had to be written.");
            }
            Ok(())
        }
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
