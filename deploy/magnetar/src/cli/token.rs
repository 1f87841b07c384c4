//! Implements `magnetar token`, which creates signing keys and tokens for clusters without an identity
//! provider.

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
use magnetar_tools::output;
use serde_json::json;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Generate a secret (secret.key) or a key pair (private.key, public.key)
    Keys {
        /// Directory for the key files; created if it does not exist. Existing keys are never overwritten
        dir: PathBuf,
        /// Signature algorithm: ES256 and ES384 generate a key pair; HS256, HS384 and HS512 generate a secret
        #[arg(long, default_value = "ES256", value_parser = keys::algorithm)]
        algorithm: Algorithm,
    },
    /// Create a token and print it
    Create(Create),
    /// Print the contents of a token without verifying its signature
    Inspect {
        /// File with the token [default: standard input]
        file: Option<PathBuf>,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Create {
    /// Role that the token authenticates (sub claim)
    role: String,
    /// File with the private key or secret that signs the token
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// Signature algorithm; it must match the key
    #[arg(long, default_value = "ES256", value_parser = keys::algorithm)]
    algorithm: Algorithm,
    /// Lifetime of the token (s, m, h, d) [default: never expires]
    #[arg(long, value_name = "TIME", value_parser = magnetar_tools::units::positive_duration)]
    expires_in: Option<Duration>,
    /// Audience of the token (aud claim) [default: none]
    #[arg(long, value_name = "NAME")]
    audience: Option<String>,
    /// Issuer of the token (iss claim) [default: none]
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
    write().with_context(|| format!("cannot write the new key {}", path.display()))?;
    output::print(&path.display().to_string())
}

fn create(args: Create) -> Result<()> {
    check_role(&args.role)
        .ok()
        .context("a role must have 1 to 1024 printable characters and no leading or trailing whitespace")?;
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
    // The error omits the file name, because the user may have passed the token itself as the name.
    let read = fs::File::open(file).and_then(|file| file.take(1 << 20).read_to_end(&mut bytes));
    read.context("cannot read the token file")?;
    let mut contents = text::decode(&bytes)
        .and_then(|token| tokens::inspect(&token))
        .context("the input is not a signed JSON Web Token; `magnetar token create` creates one")?;
    if let Some(end) = contents["claims"]["exp"].as_i64() {
        contents["expiresInSeconds"] =
            end.saturating_sub_unsigned(SystemClock::default().unix_ms() / 1000).into();
    }
    output::print(&format!("{contents:#}"))
}
