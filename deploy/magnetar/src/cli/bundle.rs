//! Implements `magnetar bundle`, which writes a diagnostic archive for a bug report.
//!
//! The archive contains only the sources listed in this file. Messages, properties and key files are never
//! read. Only numeric and boolean setting values are included, because any text value could be a misplaced
//! secret.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use flate2::write::GzEncoder;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_tools::admin::topic_path;
use magnetar_tools::output::{self, Status};
use magnetar_tools::settings;
use magnetar_tools::units;
use serde_json::Value;

use super::doctor;

const BROKER_ENDPOINTS: [(&str, &str); 5] = [
    ("overview.json", "/admin/v2/broker-stats/overview?limit=200"),
    ("metrics.txt", "/metrics/summary"),
    ("process.json", "/admin/v2/broker-stats/mbeans"),
    ("configuration.json", "/admin/v2/brokers/configuration/runtime"),
    ("racks.json", "/admin/v2/bookies/racks-info"),
];
const TOPIC_ENDPOINTS: [&str; 3] = ["why", "timeline", "internalStats"];
const PARTITIONED_ENDPOINTS: [&str; 2] = ["why", "partitioned-internalStats"];
const MACHINE_FILES: [&str; 4] = ["/proc/version", "/proc/loadavg", "/proc/meminfo", "/proc/self/limits"];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Path of the archive to write; the file must not exist yet
    #[arg(default_value = "magnetar-bundle.tar.gz")]
    file: PathBuf,
    /// Include the ledger and cursor state of this topic or partition; may be repeated
    #[arg(long)]
    topic: Vec<String>,
    /// Include the settings of this config file; text values are omitted
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    doctor: doctor::Target,
}

pub(super) async fn run(args: Args) -> Result<()> {
    let rest = args.doctor.rest()?;
    let mut status = Status::default();
    let mut calls = Vec::from(BROKER_ENDPOINTS.map(|(name, path)| (name.to_owned(), path.to_owned())));
    for (number, topic) in (1..).zip(&args.topic) {
        let path = topic_path(topic)?;
        let record = tokio::task::block_in_place(|| rest.get::<Value>(&format!("{path}/partitions")));
        let is_partitioned = record.is_ok_and(|record| record["partitions"].as_u64() > Some(0));
        let endpoints: &[&str] = if is_partitioned { &PARTITIONED_ENDPOINTS } else { &TOPIC_ENDPOINTS };
        for call in endpoints {
            calls.push((format!("topic-{number}/{call}.json"), format!("{path}/{call}")));
        }
    }
    let machine = MACHINE_FILES.map(|path| std::fs::read_to_string(path).unwrap_or_default()).join("\n");
    let mut files = vec![
        ("machine.txt".to_owned(), machine),
        ("settings.txt".into(), settings(args.config).unwrap_or_else(|error| error.to_string())),
    ];
    let mut findings = format!("magnetar {}\n", magnetar_common::version::full());
    status.show("checking");
    args.doctor
        .examine(|finding| {
            findings += &format!("{finding}\n");
            Ok(())
        })
        .await?;
    let mut missing = 0;
    for (name, path) in calls {
        status.show(&format!("fetching {name}"));
        match tokio::task::block_in_place(|| rest.text(&path)) {
            Ok(text) => files.push((name, text)),
            Err(error) => {
                missing += 1;
                findings += &format!("{name} is missing: {error}\n");
            }
        }
    }
    files.push(("doctor.txt".into(), findings.split(' ').map(without_login).collect::<Vec<_>>().join(" ")));
    status.clear();
    let name = args.file.display();
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o640)
        .open(&args.file)
        .and_then(|file| write(file, &files))
        .with_context(|| format!("cannot write {name} (the path must be writable and must not exist yet)"))?;
    output::print(&format!(
        "wrote {name} with {} files ({missing} could not be collected). It contains host and topic names, \
         but no messages or secrets",
        files.len()
    ))
}

fn settings(config: Option<PathBuf>) -> Result<String> {
    let lossy = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    let mut all: Vec<_> = std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value))).collect();
    all.retain(|(name, _)| name.starts_with("MAGNETAR_"));
    for (role, table) in config.map(settings::File::load).transpose()?.unwrap_or_default().tables {
        let values = table.as_table().into_iter().flatten();
        all.extend(values.map(|(key, value)| {
            (format!("{role}.{key}"), settings::as_flag_value(value).unwrap_or_default())
        }));
    }
    let line = |(name, value): (String, String)| {
        let is_plain =
            value.parse::<bool>().is_ok() || units::bytes(&value).is_ok() || units::duration(&value).is_ok();
        let is_secret =
            ["pass", "secret", "token", "key"].iter().any(|word| name.to_lowercase().contains(word));
        format!("{name} = {}\n", if is_plain && !is_secret { &value } else { "(left out)" })
    };
    Ok(all.into_iter().map(line).collect())
}

/// Removes a `user:password@` prefix from a word. Error messages repeat URLs as typed, so they may contain a
/// password.
fn without_login(word: &str) -> &str {
    word.rsplit('@').next().unwrap_or(word)
}

fn write(file: File, files: &[(String, String)]) -> std::io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(file, flate2::Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(SystemClock::default().unix_ms() / 1000);
        archive.append_data(&mut header, format!("magnetar-bundle/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish().map(drop)
}
