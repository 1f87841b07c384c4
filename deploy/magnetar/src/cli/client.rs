//! Declares the flags that the commands of `magnetar client` share, and runs the chosen command.

use std::time::Duration;

use anyhow::ensure;
use magnetar_clients::client::{Client, SubType};
use magnetar_common::Environment;
use magnetar_tools::login::Login;
use tokio::task::block_in_place;

use super::admin::AdminUrl;
use super::{browse, consume, produce, send};

const LOCAL_URL: &str = "pulsar://127.0.0.1:6650";

/// Flags of `magnetar client`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Verb,
    /// Service URL of the cluster: pulsar://, pulsar+ssl:// or pulsar+quic://, with one host or several
    #[arg(
        long,
        global = true,
        default_value = LOCAL_URL,
        env = "MAGNETAR_CLIENT_SERVICE_URL"
    )]
    service_url: String,
    #[command(flatten)]
    login: Login,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Publish messages
    Produce(produce::Args),
    /// Receive, print and acknowledge messages, one per line
    Consume(consume::Args),
    /// Show and search stored messages without creating a subscription or moving a cursor
    Browse(browse::Args),
    /// Publish an edited copy of a stored message, or replay an edited dead letter
    Send(send::Args),
}

/// The `--reconnect-timeout` flag of `produce` and `consume`.
#[derive(Debug, clap::Args)]
pub(super) struct Reconnect {
    /// Time for which the command tries to reconnect when a topic moves or its broker is unavailable (ms, s, m, h)
    #[arg(long, default_value = "60s", value_parser = magnetar_tools::units::duration, value_name = "TIME")]
    pub(super) reconnect_timeout: Duration,
}

/// The value of `--type`: a subscription type.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum Kind {
    Exclusive,
    Shared,
    Failover,
    #[value(name = "key_shared", alias = "key-shared")]
    KeyShared,
}

impl From<Kind> for SubType {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Exclusive => SubType::Exclusive,
            Kind::Shared => SubType::Shared,
            Kind::Failover => SubType::Failover,
            Kind::KeyShared => SubType::KeyShared,
        }
    }
}

/// The value of `--position`: the initial position of a new subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Position {
    Earliest,
    Latest,
}

/// Runs a `magnetar client` subcommand until it finishes or a stop signal arrives.
pub(crate) async fn run(args: Args) -> anyhow::Result<()> {
    let client = Client::new(&args.service_url, &args.login, Environment::system())?;
    let rest = |at: &AdminUrl| {
        // The default admin URL would reach a different cluster if --service-url names a remote one.
        let is_local = [LOCAL_URL, "pulsar://localhost:6650"].contains(&args.service_url.as_str());
        ensure!(
            is_local || at.admin_url.is_some(),
            "this command uses the REST API; pass the HTTP address of {} with --admin-url",
            args.service_url
        );
        at.rest(&args.login)
    };
    let outcome = match args.verb {
        Verb::Browse(browse) => block_in_place(|| browse::run(&rest(&browse.at)?, browse)),
        Verb::Send(send) => block_in_place(|| send::run(&rest(&send.at)?, send)),
        Verb::Produce(args) => produce::run(&client, args, rest).await,
        Verb::Consume(args) => consume::run(&client, args).await,
    };
    client.close().await;
    outcome
}
