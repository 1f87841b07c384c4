//! Declares the flags of the bookie server (`magnetar bookie` without a tool) and starts it.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use magnetar_common::pools::PoolName;
use magnetar_ledger::replication::Settings;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_tools::output;
use magnetar_tools::signals::StopSignals;
use magnetar_tools::units;

use super::tuning;
use crate::bookie::{Config, Role};
use crate::cli::{memory, metadata, security};

/// Flags of `magnetar bookie`.
#[derive(Debug, clap::Args)]
#[group(id = "serve")]
pub(super) struct Args {
    /// TOML config file with a [bookie] table; flags and environment variables override it
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    metadata: metadata::Args,
    #[command(flatten)]
    wait: metadata::Wait,
    /// Directory for the journal, ideally on a fast, dedicated disk; required, and created if it does not
    /// exist
    #[arg(long, value_name = "DIR")]
    journal_dir: Option<PathBuf>,
    /// Further journal directories, comma-separated, for more disks or more cores; each gets a shard of the ledgers.
    /// Their number and order must never change
    #[arg(long, value_name = "DIR", value_delimiter = ',')]
    extra_journal_dir: Vec<PathBuf>,
    /// Directories for ledger storage, comma-separated, ideally one per disk; required, and created if they
    /// do not exist. Their order must never change; add a new one at the end
    #[arg(long, value_name = "DIR", value_delimiter = ',')]
    ledger_dir: Vec<PathBuf>,
    /// IP address to listen on
    #[arg(long, default_value = "0.0.0.0", value_name = "ADDRESS")]
    bind: IpAddr,
    /// Port for the BookKeeper protocol; 0 picks a free port
    #[arg(long, default_value_t = 3181)]
    port: u16,
    /// Port for the gRPC control service; 0 picks a free port [default: off]
    #[arg(long, value_name = "PORT")]
    grpc_port: Option<u16>,
    /// HTTP port for metrics and status; 0 picks a free port
    #[arg(long, default_value_t = 8000)]
    http_port: u16,
    /// Address that brokers and other bookies connect to; without --bookie-id, it becomes the permanent id of
    /// a new bookie [default: the --bind address; if that is a wildcard, the first name in --credentials, or
    /// else the local address that routes to the metadata store]
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Permanent id of a bookie that starts with empty directories; the id stays the same if the address
    /// changes [default: the advertised address]
    #[arg(long, value_name = "NAME")]
    bookie_id: Option<BookieId>,
    /// Location for rack-aware replica placement: /rack or /region/rack; a rack that is set with
    /// `admin bookies set-bookie-rack` takes precedence
    #[arg(long, value_name = "RACK")]
    rack: Option<String>,
    /// Pool of this bookie, which stores only the tenants and namespaces of that pool
    #[arg(long, default_value = "default", value_name = "NAME")]
    pool: PoolName,
    /// Time in seconds after which the registration of a crashed or unreachable bookie expires in the
    /// metadata store
    #[arg(long, default_value_t = 30, value_parser = units::seconds_in(1..=u64::MAX), value_name = "SECONDS")]
    session_timeout: u64,
    /// Disable auto-recovery in this process: it does not detect lost bookies, re-replicate their ledgers,
    /// or run integrity checks on its own data
    #[arg(long)]
    no_auto_recovery: bool,
    /// Do not move stored ledgers to new bookies automatically; the elected auditor's value applies, so use the same
    /// value on all bookies
    #[arg(long)]
    no_auto_rebalance: bool,
    /// Time in seconds that a bookie may be unavailable before its ledgers are re-replicated; the elected
    /// auditor's value applies, so use the same value on all bookies
    #[arg(long, default_value_t = 300, value_parser = units::seconds, value_name = "SECONDS")]
    lost_bookie_delay: u64,
    /// Time in seconds that the writer of an open ledger has to replace a lost bookie; after that the ledger
    /// is fenced, provided that enough bookies exist for the writer's next ledger
    #[arg(long, default_value_t = 30, value_parser = units::seconds, value_name = "SECONDS")]
    open_ledger_grace: u64,
    /// Maximum rate at which this process copies data for re-replication, in bytes per second; 0 means no
    /// limit
    #[arg(long, default_value_t = 64 << 20, value_parser = units::bytes, value_name = "RATE")]
    copy_rate: u64,
    /// Interval in seconds between integrity checks, which compare the entries that this bookie stores with
    /// those that it should store; 0 disables the checks
    #[arg(long, default_value_t = 86_400, value_parser = units::seconds, value_name = "SECONDS")]
    integrity_interval: u64,
    #[command(flatten)]
    tuning: tuning::Args,
    #[command(flatten)]
    memory: memory::Args,
    #[command(flatten)]
    pub(super) runtime: crate::cli::runtime::Args,
    #[command(flatten)]
    log: crate::cli::telemetry::Log,
    #[command(flatten)]
    security: security::Args,
}

/// Starts the bookie, prints the ready line, and serves until a stop signal or a fatal error.
pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    let Some(journal_dir) = args.journal_dir else {
        anyhow::bail!("a bookie needs --journal-dir DIR, the directory for its journal");
    };
    if args.ledger_dir.is_empty() {
        anyhow::bail!("a bookie needs --ledger-dir DIR[,DIR...], the directories for its ledgers");
    }
    args.log.start();
    let mut signals = StopSignals::install()?;
    args.memory.apply();
    let metadata = magnetar_tools::metadata::Settings::from(args.metadata)
        .with_credentials(args.security.folder()?.as_ref());
    let security = args.security.checked()?;
    let config = Config {
        security,
        metadata,
        waits_for_metadata: args.wait.wait_for_metadata,
        bookie: magnetar_bookie::Config {
            extra_journal_dirs: args.extra_journal_dir,
            ..args.tuning.config(journal_dir, args.ledger_dir)
        },
        bind: args.bind,
        port: args.port,
        grpc_port: args.grpc_port,
        http_port: args.http_port,
        advertise: args.advertise,
        bookie_id: args.bookie_id,
        rack: args.rack,
        pool: args.pool,
        session_timeout: Duration::from_secs(args.session_timeout),
        auto_recovery: (!args.no_auto_recovery).then(|| Settings {
            lost_bookie_delay: Duration::from_secs(args.lost_bookie_delay),
            open_ledger_grace: Duration::from_secs(args.open_ledger_grace),
            copy_bytes_per_second: args.copy_rate,
            auto_rebalance: !args.no_auto_rebalance,
            integrity_interval: Duration::from_secs(args.integrity_interval),
            lease_ttl: Duration::from_secs(args.session_timeout),
            ..Settings::default()
        }),
    };
    let role = tokio::select! {
        started = Role::start(config) => started?,
        // The bookie has not reported that it is ready, so there are no requests to drain.
        () = signals.received() => return Ok(()),
    };
    output::ready(&role.ready_line());
    role.serve(signals).await
}

#[cfg(test)]
mod tests {
    use super::super::super::{Command, parse};
    use super::*;

    fn parsed(line: &str, environment: &[(&str, &str)]) -> Args {
        let words: Vec<_> = line.split_whitespace().map(std::ffi::OsString::from).collect();
        let lookup =
            |name: &str| environment.iter().find(|(key, _)| *key == name).map(|(_, text)| text.into());
        match parse(&words, lookup) {
            Ok(Command::Bookie(super::super::Args { tool: None, serve })) => serve,
            other => panic!("not the serving role: {other:?}"),
        }
    }

    #[test]
    fn ledger_directories_are_a_list_in_flag_environment_and_file() {
        let dirs = [PathBuf::from("/a"), PathBuf::from("/b")];
        assert_eq!(parsed("magnetar bookie --ledger-dir /a,/b", &[]).ledger_dir, dirs);
        assert_eq!(parsed("magnetar bookie", &[("MAGNETAR_BOOKIE_LEDGER_DIR", "/a,/b")]).ledger_dir, dirs);
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "[bookie]\nledger-dir = [\"/a\", \"/b\"]\nport = 1\n").unwrap();
        let args = parsed(&format!("magnetar bookie --config {}", file.path().display()), &[]);
        assert_eq!((&args.ledger_dir[..], args.port), (&dirs[..], 1));
    }

    #[test]
    fn rates_and_devices_come_from_flag_environment_and_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "[bookie]\nscrub-rate = \"1MiB\"\ncompaction-rate = \"2MiB\"\ntls-required = true\n";
        std::fs::write(file.path(), text).unwrap();
        let tls = "--tls-cert /c --tls-key /k --tls-client-ca /a";
        let line = format!("magnetar bookie --journal-device uring {tls} --config {}", file.path().display());
        let args = parsed(&line, &[("MAGNETAR_BOOKIE_SCRUB_RATE", "3MiB")]);
        let config = args.tuning.config("/j".into(), vec!["/l".into()]);
        assert_eq!((config.scrub_bytes_per_second, config.compaction_bytes_per_second), (3 << 20, 2 << 20));
        assert_eq!(config.journal_device, magnetar_bookie::JournalDevice::Uring);
        let security = args.security.checked().unwrap();
        assert!(security.tls_required);
        assert_eq!(security.tls.and_then(|tls| tls.client_ca), Some("/a".into()));
    }
}
