//! JSON Web Key Sets (RFC 7517), and following the one that an identity provider publishes.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;

use super::ConfigError;
use super::keys::Key;
use crate::clock::SharedClock;
use crate::net::tls::{TlsClientConfig, system_authorities};

/// A key that the provider has withdrawn counts for about so long.
const FRESH: Duration = Duration::from_secs(300);
/// Between two fetches for tokens of unknown keys, which strangers can send.
const PAUSE: Duration = Duration::from_secs(2);
/// For a fetch; clients wait for it.
const PATIENCE: Duration = Duration::from_secs(3);
const BYTES_MAX: u64 = 1 << 20;

/// The public keys for signatures. Others are passed over: providers publish keys of many kinds.
pub(super) fn parse(text: &str) -> Result<Vec<Key>, &'static str> {
    let set: Value = serde_json::from_str(text).unwrap_or_default();
    let key = |value: &Value| {
        let jwk: Jwk = serde_json::from_value(value.clone()).ok()?;
        let key = DecodingKey::from_jwk(&jwk).ok().filter(|key| key.family() != AlgorithmFamily::Hmac)?;
        let signs = matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature));
        signs.then_some(Key { id: jwk.common.key_id, key })
    };
    Ok(set["keys"].as_array().ok_or("is no JSON Web Key Set")?.iter().filter_map(key).collect())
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
        Ok(parse(&body.into_with_config().limit(BYTES_MAX).read_to_string()?)?)
    }
}
