//! Fetches an identity provider's key set, directly or through OpenID Connect Discovery 1.0. Every call blocks.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::http::Uri;
use serde_json::Value;

use super::keys::Key;
use super::{ConfigError, key_set};
use crate::clock::SharedClock;
use crate::net::tls::{TlsClientConfig, system_authorities};

/// Covers all requests of one fetch. Clients wait for it.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
const DOCUMENT_BYTES_MAX: u64 = 1 << 20;
const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";

/// The result of a successful fetch.
#[derive(Clone, Default)]
pub(super) struct ProviderKeys {
    pub(super) keys: Arc<[Key]>,
    /// The issuer that the discovery document names, if the keys were found through one.
    pub(super) issuer: Option<Arc<str>>,
}

/// Only logged, and never retried differently.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    Http(#[from] ureq::Error),
    #[error("the response is neither a JSON Web Key Set nor an OpenID Connect discovery document")]
    UnknownDocument,
    #[error(
        "the jwks_uri of the discovery document must be a URL with the same scheme, and local if that is http"
    )]
    InsecureKeySetUrl,
    #[error("{direct}; at {DISCOVERY_PATH}: {discovery}")]
    Neither { direct: Box<FetchError>, discovery: Box<FetchError> },
}

pub(super) struct Provider {
    /// The URL of a key set, of a discovery document or of an issuer.
    url: Uri,
    /// The URL that first returned a key set or a discovery document. No other is tried from then on.
    resolved: OnceLock<String>,
    agent: ureq::Agent,
    clock: SharedClock,
}

impl Provider {
    /// Fetches nothing yet: a provider that is down must not keep a broker from starting.
    pub(super) fn new(url: &str, clock: SharedClock) -> Result<Self, ConfigError> {
        let wrong = |reason: &str| ConfigError::new("the URL of the key set", reason);
        let url: Uri = url.parse().map_err(|_| wrong("is not a URL"))?;
        if !is_secure(&url) {
            return Err(wrong("must begin with https://, or keys could be changed on their way"));
        }
        let agent = ureq::Agent::config_builder().max_redirects(0);
        let agent = if url.scheme_str() == Some("https") {
            let ca = system_authorities().ok_or_else(|| wrong("name its authority in SSL_CERT_FILE"))?;
            let tls = TlsClientConfig { ca, identity: None }.for_https();
            agent.tls_config(tls.map_err(|error| wrong(&error.to_string()))?)
        } else {
            agent.proxy(None)
        };
        Ok(Self { url, resolved: OnceLock::new(), agent: agent.build().into(), clock })
    }

    pub(super) fn host(&self) -> &str {
        self.url.host().unwrap_or_default()
    }

    pub(super) fn fetch(&self) -> Result<ProviderKeys, FetchError> {
        let deadline = self.clock.now() + FETCH_TIMEOUT;
        let mut document = self.first_document(deadline)?;
        let mut issuer = None;
        if !document["keys"].is_array() {
            let url = document["jwks_uri"].as_str().unwrap_or_default();
            if !url.parse().is_ok_and(|url: Uri| is_secure(&url) && url.scheme() == self.url.scheme()) {
                return Err(FetchError::InsecureKeySetUrl);
            }
            issuer = document["issuer"].as_str().map(Arc::from);
            document = self.get(url, deadline)?;
        }
        let keys = key_set::usable_keys(&document).ok_or(FetchError::UnknownDocument)?;
        Ok(ProviderKeys { keys: keys.into(), issuer })
    }

    /// Returns the document at the configured URL, or else the discovery document below it.
    fn first_document(&self, deadline: Duration) -> Result<Value, FetchError> {
        if let Some(url) = self.resolved.get() {
            return self.get(url, deadline);
        }
        let resolve = |url: String| {
            self.get(&url, deadline).inspect(|_| {
                self.resolved.get_or_init(|| url.clone());
            })
        };
        let url = self.url.to_string();
        let discovery_url = format!("{}{DISCOVERY_PATH}", url.trim_end_matches('/'));
        match resolve(url) {
            // An issuer's own page can be anything: an error, a redirect or a login form. Its URL never has a query.
            Err(
                direct @ (FetchError::UnknownDocument
                | FetchError::Http(ureq::Error::StatusCode(_) | ureq::Error::BodyExceedsLimit(_))),
            ) if self.url.query().is_none() => resolve(discovery_url)
                .map_err(|error| FetchError::Neither { direct: direct.into(), discovery: error.into() }),
            outcome => outcome,
        }
    }

    /// Returns a key set or a discovery document.
    fn get(&self, url: &str, deadline: Duration) -> Result<Value, FetchError> {
        let timeout = deadline.saturating_sub(self.clock.now());
        let response = self.agent.get(url).config().timeout_global(Some(timeout)).build().call()?;
        let body = response.into_body().into_with_config().limit(DOCUMENT_BYTES_MAX).read_to_vec()?;
        let text = crate::text::decode(&body).unwrap_or_default();
        let document: Value = serde_json::from_str(&text).unwrap_or_default();
        let is_discovery = document["jwks_uri"].is_string() && document["issuer"].is_string();
        if is_discovery || document["keys"].is_array() {
            Ok(document)
        } else {
            Err(FetchError::UnknownDocument)
        }
    }
}

/// Plain HTTP is accepted only within this machine.
fn is_secure(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|host| host.is_loopback());
    url.scheme_str() == Some("https") || (url.scheme_str() == Some("http") && is_local)
}
