//! JSON Web Key Sets (RFC 7517), and following the one that an identity provider publishes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, DecodingKeyKind};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;

use super::ConfigError;
use super::keys::Key;
use crate::clock::SharedClock;
use crate::key_files::{KeyKind, Unsupported};
use crate::net::tls::{TlsClientConfig, system_authorities};
use crate::reloaded::File;

/// A key that the provider has withdrawn counts for about so long.
const FRESH: Duration = Duration::from_secs(300);
/// Between two fetches for tokens of unknown keys, which strangers can send.
const PAUSE: Duration = Duration::from_secs(2);
/// For a fetch; clients wait for it.
const PATIENCE: Duration = Duration::from_secs(3);
const BYTES_MAX: u64 = 1 << 20;

/// Returns the keys that can verify tokens, or `None` if this is not a key set. Providers publish keys of many kinds, so the others
/// are skipped.
pub(super) fn usable_keys(set: &Value) -> Option<Vec<Key>> {
    Some(set["keys"].as_array()?.iter().filter_map(|jwk| key(jwk).ok()).collect())
}

/// Refuses a file in which every key is unusable. An empty set is valid: it withdraws all keys.
pub(super) fn parse_file(file: &File) -> Result<Vec<Key>, ConfigError> {
    let set: Value = serde_json::from_str(&file.text()?).unwrap_or_default();
    let keys = usable_keys(&set).ok_or_else(|| ConfigError::new(&file.path, "is not a JSON Web Key Set"))?;
    match set["keys"].get(0).map(key) {
        Some(Err(reason)) if keys.is_empty() => {
            Err(ConfigError::new(&file.path, format!("holds no key that can verify tokens: {reason}")))
        }
        _ => Ok(keys),
    }
}

fn key(value: &Value) -> Result<Key, String> {
    const UNKNOWN: &str = "only RSA and EC public keys for signatures are supported";
    let jwk: Jwk = serde_json::from_value(value.clone()).map_err(|_| UNKNOWN)?;
    let key = DecodingKey::from_jwk(&jwk).map_err(|_| UNKNOWN)?;
    if !matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature)) {
        return Err(UNKNOWN.into());
    }
    let kind = match (key.kind(), key.family(), value["crv"].as_str()) {
        (DecodingKeyKind::RsaModulusExponent { n, .. }, ..) => KeyKind::of_rsa(n),
        (_, AlgorithmFamily::Ec, Some("P-256")) => Ok(KeyKind::P256),
        (_, AlgorithmFamily::Ec, Some("P-384")) => Ok(KeyKind::P384),
        (_, AlgorithmFamily::Ec, Some("P-521")) => Err(Unsupported::Curve("the curve P-521")),
        _ => return Err(UNKNOWN.into()),
    };
    kind.map_err(|reason| reason.to_string())?;
    Ok(Key { id: jwk.common.key_id, key })
}

/// The set at a URL. While it cannot be fetched, the last one counts.
pub(super) struct Published {
    url: Uri,
    agent: ureq::Agent,
    clock: SharedClock,
    known: Mutex<Known>,
    /// When the last fetch ended. Locked during one.
    fetched: Arc<tokio::sync::Mutex<Option<Duration>>>,
}

#[derive(Clone, Default)]
pub(super) struct Known {
    pub(super) keys: Arc<[Key]>,
    /// The last fetch succeeded.
    pub(super) is_current: bool,
}

impl Published {
    /// Fetches nothing yet: a provider that is down must not keep a broker from starting.
    pub(super) fn new(url: &str, clock: SharedClock) -> Result<Self, ConfigError> {
        let wrong = |reason: String| ConfigError::new("the URL of the key set", reason);
        let url: Uri = url.parse().map_err(|_| wrong("is no URL".into()))?;
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|host| host.is_loopback());
        let agent = ureq::Agent::config_builder().timeout_global(Some(PATIENCE)).max_redirects(0);
        let agent = match url.scheme_str() {
            Some("http") if is_local => agent.proxy(None),
            Some("https") => {
                let ca = system_authorities()
                    .ok_or_else(|| wrong("name its authority in SSL_CERT_FILE".into()))?;
                let tls = TlsClientConfig { ca, identity: None }.for_https();
                agent.tls_config(tls.map_err(|error| wrong(error.to_string()))?)
            }
            _ => return Err(wrong("must begin with https://, or keys could be changed on their way".into())),
        };
        Ok(Self { url, agent: agent.build().into(), clock, known: Mutex::default(), fetched: Arc::default() })
    }

    pub(super) fn known(&self) -> Known {
        self.known.lock().clone()
    }

    /// For a token of an unknown key: resolves when the set was fetched just now, or could not be.
    pub(super) async fn refresh(self: &Arc<Self>) {
        let turn = self.fetched.clone().lock_owned().await;
        if let Some(fetching) = self.fetch_if_older(turn, PAUSE) {
            // A panic in there has been reported by the panic hook.
            let _ = fetching.await;
        }
    }

    /// Has an old set fetched again, without waiting for it.
    pub(super) fn keep_fresh(self: &Arc<Self>) {
        if let Ok(turn) = self.fetched.clone().try_lock_owned() {
            self.fetch_if_older(turn, FRESH);
        }
    }

    fn fetch_if_older(
        self: &Arc<Self>,
        mut fetched: OwnedMutexGuard<Option<Duration>>,
        age: Duration,
    ) -> Option<tokio::task::JoinHandle<()>> {
        if fetched.is_some_and(|at| self.clock.now() < at + age) {
            return None;
        }
        let this = self.clone();
        Some(tokio::task::spawn_blocking(move || {
            let outcome = this.fetch();
            let mut known = this.known.lock();
            known.is_current = outcome.is_ok();
            match outcome {
                Ok(keys) => known.keys = keys.into(),
                Err(error) => {
                    tracing::warn!(host = this.url.host(), %error, "fetch the key set; the last one counts")
                }
            }
            *fetched = Some(this.clock.now());
        }))
    }

    fn fetch(&self) -> Result<Vec<Key>, Box<dyn std::error::Error>> {
        let body = self.agent.get(&self.url).call()?.into_body();
        let set = serde_json::from_str(&body.into_with_config().limit(BYTES_MAX).read_to_string()?)?;
        Ok(usable_keys(&set).ok_or("is not a JSON Web Key Set")?)
    }
}
