//! Implements `magnetar migrate`. This module declares the flags; [`magnetar_clients::migration`] does the work.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use magnetar_clients::migration::queues::{self, Endpoint, Selection, Side};
use magnetar_clients::migration::{self, KafkaSource, PulsarSource, Report, Source};
use magnetar_common::topic_name::NamespaceName;
use magnetar_tools::admin::{Output, Rest};
use magnetar_tools::login::Login;
use magnetar_tools::output;
use magnetar_tools::units;
use serde_json::json;

use super::admin::AdminUrl;

/// Flags of `magnetar migrate`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    at: AdminUrl,
    /// The source: kafka://HOST:PORT or kafka+ssl://HOST:PORT, with more brokers after commas, or the http:// or https:// URL of
    /// Pulsar's REST API; a Kafka mirror needs it only for `plan` and `start`; `queues` takes ActiveMQ's tcp:// or ssl:// URL, or
    /// RabbitMQ's amqp:// or amqps:// URL with its virtual host
    #[arg(long, value_name = "URL", global = true)]
    from: Option<String>,
    /// The namespace to move from Pulsar, or the one that gets Kafka's topics or the queues' messages
    #[arg(long, default_value = "public/default", global = true)]
    namespace: NamespaceName,
    /// Regular expression that the whole name of each mirrored Kafka topic matches [default: all topics]
    #[arg(long, value_name = "PATTERN", global = true)]
    topics: Option<String>,
    /// Regular expression that the whole name of each Kafka topic matches that is left out
    #[arg(long, value_name = "PATTERN", global = true)]
    exclude: Option<String>,
    /// Output format
    #[arg(long, default_value = "table", global = true)]
    output: Output,
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    source_login: SourceLogin,
    #[command(flatten)]
    login: Login,
}

/// The credentials for the source. Each broker reads the files for Kafka, and this command reads all others.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Credentials for the source (for Kafka, the files are on each broker)")]
struct SourceLogin {
    /// File with a token of a superuser of Pulsar
    #[arg(long, global = true, value_name = "FILE")]
    source_token_file: Option<PathBuf>,
    /// User name for Kafka's SASL login, or for the password authentication of any other source
    #[arg(long, global = true, value_name = "NAME", requires = "source_password_file")]
    source_user: Option<String>,
    /// File with the password of --source-user
    #[arg(long, global = true, value_name = "FILE", requires = "source_user")]
    source_password_file: Option<PathBuf>,
    /// Mechanism of Kafka's SASL login [default: PLAIN]
    #[arg(long, global = true, value_name = "NAME", requires = "source_user", ignore_case = true,
        value_parser = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])]
    source_sasl_mechanism: Option<String>,
    /// PEM file with the CA certificates of the source [default: the system's trust store]
    #[arg(long, global = true, value_name = "FILE")]
    source_tls_ca: Option<PathBuf>,
    /// PEM file with a client certificate for the source
    #[arg(long, global = true, value_name = "FILE", requires = "source_tls_key")]
    source_tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --source-tls-cert
    #[arg(long, global = true, value_name = "FILE", requires = "source_tls_cert")]
    source_tls_key: Option<PathBuf>,
}

impl SourceLogin {
    fn into_login(self) -> Login {
        let password = self.source_user.zip(self.source_password_file);
        let identity = self.source_tls_cert.zip(self.source_tls_key);
        Login::of_files(self.source_token_file, password, self.source_tls_ca, identity)
    }
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// List what would be copied and what is not supported, without changing anything
    Plan,
    /// Start to copy messages and consumer positions; run it again to change the settings
    Start,
    /// Show the lag of each topic, and the time until the copy has caught up
    Status,
    /// Wait until nothing is left to copy, compare both sides, and let clients move
    #[command(visible_alias = "promote")]
    Finish {
        /// Maximum time to wait (s, m, h, d)
        #[arg(long, default_value = "5m", value_parser = timeout, value_name = "TIME")]
        timeout: Duration,
        /// Make Pulsar send its connected clients here, with its blue-green migration; this terminates its topics
        #[arg(long)]
        redirect: bool,
        /// Finish although messages of a Pulsar topic are not here, because they have expired, are not replicated, or came from a third cluster
        #[arg(long)]
        skip_comparison: bool,
    },
    /// End a Kafka mirror at once, without its source; the records that were not copied yet are missing here
    Failover,
    /// Copy the schema registry whose URL --from gives, with the ids of its schemas; run it again to copy later versions
    Schemas,
    /// Move ActiveMQ's or RabbitMQ's queues, and ActiveMQ's durable subscriptions and scheduled messages; the messages leave
    /// the source; run it again after an interruption
    Queues(QueueArgs),
}

#[derive(Clone, Debug, clap::Args)]
struct QueueArgs {
    /// The URL of a broker's OpenWire port for ActiveMQ's messages, or of its AMQP port for RabbitMQ's
    #[arg(long, value_name = "URL")]
    to: String,
    /// A queue to move; repeat the flag for more [default: everything, unless --subscriptions or --scheduled is given]
    #[arg(long = "queue", value_name = "NAME")]
    queues: Vec<String>,
    /// Move ActiveMQ's durable subscriptions, and besides them only what --queue and --scheduled select
    #[arg(long)]
    subscriptions: bool,
    /// Move ActiveMQ's scheduled messages, and besides them only what --queue and --subscriptions select
    #[arg(long)]
    scheduled: bool,
    /// The http:// or https:// URL of RabbitMQ's management API, which lists its queues and counts their messages
    #[arg(long, value_name = "URL")]
    source_api: Option<String>,
}

fn timeout(text: &str) -> Result<Duration, String> {
    units::any_duration(text).ok_or_else(|| "expected a time such as 90s or 2h".into())
}

pub(crate) async fn run(args: Args) -> Result<()> {
    if let Verb::Queues(own) = &args.verb {
        return move_queues(own.clone(), args).await;
    }
    let target = args.at.rest(&args.login)?;
    let text = tokio::task::spawn_blocking(move || perform(target, args)).await??;
    output::print(&text)
}

async fn move_queues(own: QueueArgs, args: Args) -> Result<()> {
    ensure!(
        args.topics.is_none() && args.exclude.is_none(),
        "--topics and --exclude are for Kafka; use --queue"
    );
    let login = args.source_login;
    ensure!(
        login.source_token_file.is_none() && login.source_sasl_mechanism.is_none(),
        "the source's login needs only --source-user and --source-password-file"
    );
    let login = login.into_login();
    let url = args.from.context("give the source's URL with --from, as in --from tcp://host:61616")?;
    let from = Endpoint::new(Side::Source, &url, &login)?;
    let to = Endpoint::new(Side::Target(args.namespace), &own.to, &args.login)?;
    let api = own.source_api.map(|url| Rest::of_source(&url, login)).transpose()?;
    let selection =
        Selection { queues: own.queues, subscriptions: own.subscriptions, scheduled: own.scheduled };
    let outcome = queues::run(&from, &to, &selection, api).await?;
    let is_json = matches!(args.output, Output::Json);
    output::print(&if is_json {
        serde_json::to_string_pretty(&outcome.to_json())?
    } else {
        outcome.to_string()
    })?;
    outcome.check()
}

fn perform(target: Rest, args: Args) -> Result<String> {
    let Args { from, namespace, topics, exclude, output, verb, source_login: login, .. } = args;
    let print = |report: Report| {
        Ok(if matches!(output, Output::Json) {
            serde_json::to_string_pretty(&report)?
        } else {
            report.to_string()
        })
    };
    if matches!(verb, Verb::Schemas) {
        let url = from.filter(|url| url.starts_with("http://") || url.starts_with("https://"));
        let source = Rest::of_source(
            &url.context("give the registry's URL with --from, as in --from http://host:8081")?,
            login.into_login(),
        )?;
        return print(migration::schemas::copy(&source, &target, &namespace)?);
    }
    let (redirects, compares) = match verb {
        Verb::Finish { redirect, skip_comparison, .. } => (redirect, !skip_comparison),
        _ => (false, true),
    };
    let mut source: Box<dyn Source> =
        match from.as_deref().map(|url| url.split_once("://").unwrap_or(("", url))) {
            Some(("http" | "https", _)) => {
                ensure!(topics.is_none(), "--topics is for Kafka; Pulsar's namespaces move as a whole");
                ensure!(exclude.is_none(), "--exclude is for Kafka; Pulsar's namespaces move as a whole");
                ensure!(login.source_sasl_mechanism.is_none(), "--source-sasl-mechanism is only for Kafka");
                let source = Rest::of_source(&from.unwrap_or_default(), login.into_login())?;
                Box::new(PulsarSource::connect(source, target, namespace, redirects, compares)?)
            }
            from @ (None | Some(("kafka" | "kafka+ssl", _))) => {
                ensure!(
                    !redirects && compares,
                    "--redirect and --skip-comparison are for Pulsar; give its URL with --from"
                );
                ensure!(
                    login.source_token_file.is_none(),
                    "Kafka's login needs --source-user and --source-password-file, and no token"
                );
                let settings = from.map(|(scheme, addresses)| {
                    let mut settings = json!({
                        "bootstrapServers": Vec::from_iter(addresses.trim_end_matches('/').split(',')),
                        "topics": topics,
                        "tls": scheme == "kafka+ssl",
                        "tlsCa": login.source_tls_ca,
                        "tlsCert": login.source_tls_cert,
                        "tlsKey": login.source_tls_key,
                        "user": login.source_user,
                        "passwordFile": login.source_password_file,
                        "saslMechanism": login.source_sasl_mechanism.map(|name| name.to_uppercase()),
                    });
                    // A broker of an earlier release refuses a field that it does not know.
                    if let Some(pattern) = exclude {
                        settings["exclude"] = pattern.into();
                    }
                    settings
                });
                Box::new(KafkaSource::new(target, &namespace, settings))
            }
            Some(("tcp" | "ssl" | "amqp" | "amqps", _)) => {
                bail!("use `magnetar migrate queues` for ActiveMQ and RabbitMQ")
            }
            Some(_) => bail!("--from must start with kafka://, kafka+ssl://, http:// or https://"),
        };
    let report: Report = match verb {
        Verb::Plan => {
            source.plan()?.concluded("nothing was changed; `magnetar migrate start` begins to copy")
        }
        Verb::Start => {
            source.start()?.concluded("copying has started; `magnetar migrate status` shows its progress")
        }
        Verb::Status => migration::status(&mut *source)?,
        Verb::Finish { timeout, .. } => migration::finish(&mut *source, timeout)?,
        Verb::Failover => source.fail_over()?,
        Verb::Schemas | Verb::Queues(_) => unreachable!("these verbs were handled above"),
    };
    print(report)
}
