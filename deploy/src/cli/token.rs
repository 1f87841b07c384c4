//! `magnetar token`: keys and tokens, for clusters without an identity provider.

use std::fs::{self, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::identity::keys::{self, Algorithm, Generated};
use magnetar_common::identity::{check_role, tokens};
use magnetar_common::text;
use serde_json::json;

use crate::output;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Make a secret (secret.key), or a pair of keys (private.key, public.key)
    Keys {
        /// Where the files go; made when missing. No key is overwritten
        dir: PathBuf,
        /// ES256 and ES384 make a pair; HS256, HS384 and HS512 a secret
        #[arg(long, default_value = "ES256", value_parser = keys::algorithm)]
        algorithm: Algorithm,
    },
    /// Print a new token
    Create(Create),
    /// Print what a token says, without verifying it
    Inspect {
        /// File with the token [default: standard input]
        file: Option<PathBuf>,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Create {
    /// Whose it is
    role: String,
    /// File with the private key, or with the secret
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// That of the key
    #[arg(long, default_value = "ES256", value_parser = keys::algorithm)]
    algorithm: Algorithm,
    /// How long it is valid (s, m, h, d) [default: for ever]
    #[arg(long, value_name = "TIME", value_parser = super::units::some_time)]
    expires_in: Option<Duration>,
    /// Whom it is for
    #[arg(long, value_name = "NAME")]
    audience: Option<String>,
    /// Who made it
    #[arg(long, value_name = "NAME")]
    issuer: Option<String>,
}

pub(crate) fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Keys { dir, algorithm } => match keys::generate(algorithm).map_err(anyhow::Error::msg)? {
            Generated::Secret(secret) => write_key(&dir, "secret.key", &secret, 0o600),
            Generated::Pair { private, public } => {
                write_key(&dir, "public.key", &public, 0o644)?;
                write_key(&dir, "private.key", &private, 0o600)
            }
        },
        Verb::Create(args) => create(args),
        Verb::Inspect { file } => inspect(&file.unwrap_or_else(|| "/dev/stdin".into())),
    }
}

fn write_key(dir: &Path, name: &str, key: &[u8], mode: u32) -> Result<()> {
    let path = dir.join(name);
    let write = || {
        fs::create_dir_all(dir)?;
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&path)?;
        file.write_all(key)?;
        file.sync_all()
    };
    write().with_context(|| format!("write the new key {}", path.display()))?;
    output::print(&path.display().to_string())
}

fn create(args: Create) -> Result<()> {
    check_role(&args.role)
        .ok()
        .context("a role has 1 to 1024 printable characters, and no space around them")?;
    let now = SystemClock::default().unix_ms() / 1000;
    let mut claims = json!({ "sub": args.role, "iat": now });
    let end = args.expires_in.map(|time| now + time.as_secs());
    for (name, value) in [("exp", json!(end)), ("aud", json!(args.audience)), ("iss", json!(args.issuer))] {
        if !value.is_null() {
            claims[name] = value;
        }
    }
    output::print(&keys::sign(&args.key, args.algorithm, &claims)?)
}

fn inspect(file: &Path) -> Result<()> {
    let mut bytes = Vec::new();
    // The name is not repeated: it may be the token itself.
    let read = fs::File::open(file).and_then(|file| file.take(1 << 20).read_to_end(&mut bytes));
    read.context("read the file with the token")?;
    let mut said = text::decode(&bytes)
        .and_then(|token| tokens::inspect(&token))
        .context("this is no signed JSON Web Token; `magnetar token create` makes one")?;
    if let Some(end) = said["claims"]["exp"].as_i64() {
        said["expiresInSeconds"] =
            end.saturating_sub_unsigned(SystemClock::default().unix_ms() / 1000).into();
    }
    output::print(&format!("{said:#}"))
}
