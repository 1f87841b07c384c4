//! Implements `magnetar migrate`. This module declares the flags; [`crate::migration`] does the work.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use magnetar_common::topic_name::NamespaceName;
use serde_json::json;

use super::admin::AdminUrl;
use super::units;
use crate::admin::{Output, Rest};
use crate::login::Login;
use crate::migration::{self, KafkaSource, PulsarSource, Report, Source};
use crate::output;

/// Flags of `magnetar migrate`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    at: AdminUrl,
    /// The source: kafka://HOST:PORT or kafka+ssl://HOST:PORT, with more brokers after commas, or the http:// or https:// URL of
    /// Pulsar's REST API; a Kafka mirror needs it only for `plan` and `start`
    #[arg(long, value_name = "URL", global = true)]
    from: Option<String>,
    /// The namespace to move from Pulsar, or to mirror Kafka's topics into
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

/// The credentials for the source. This command reads the files for Pulsar, and each broker reads those for Kafka.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Credentials for the source (for Kafka, the files are on each broker)")]
struct SourceLogin {
    /// File with a token of a superuser of Pulsar
    #[arg(long, global = true, value_name = "FILE")]
    source_token_file: Option<PathBuf>,
    /// User name for Kafka's SASL login, or for the password authentication of Pulsar or of a schema registry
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
    fn for_http(self) -> Login {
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
}

fn timeout(text: &str) -> Result<Duration, String> {
    units::any_duration(text).ok_or_else(|| "expected a time such as 90s or 2h".into())
}

pub(crate) async fn run(args: Args) -> Result<()> {
    let target = args.at.rest(&args.login)?;
    let text = tokio::task::spawn_blocking(move || perform(target, args)).await??;
    output::print(&text)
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
            login.for_http(),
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
                let source = Rest::of_source(&from.unwrap_or_default(), login.for_http())?;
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
        Verb::Schemas => unreachable!("this verb was handled above"),
    };
    print(report)
}
