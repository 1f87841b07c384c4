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

/// Timeout for all HTTP requests of one key set fetch together. It is short because clients wait for the
/// fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const DOCUMENT_BYTES_MAX: u64 = 1 << 20;
pub(super) const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";

/// The result of a successful fetch.
#[derive(Clone, Default)]
pub(super) struct ProviderKeys {
    pub(super) keys: Arc<[Key]>,
    /// The issuer that the discovery document names, if the keys were found through one.
    pub(super) issuer: Option<Arc<str>>,
}

/// An error from fetching a key set. All variants are logged and retried in the same way.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    Http(#[from] ureq::Error),
    #[error("the response is neither a JSON Web Key Set nor an OpenID Connect discovery document")]
    UnknownDocument,
    #[error(
        "the jwks_uri of the discovery document must be a URL with the same scheme as the configured URL, \
         and http is allowed only for localhost"
    )]
    InsecureKeySetUrl,
    #[error("{direct}; at {DISCOVERY_PATH}: {discovery}")]
    Neither { direct: Box<FetchError>, discovery: Box<FetchError> },
}

pub(super) struct Provider {
    /// The URL of a key set, of a discovery document or of an issuer.
    url: Uri,
    /// The URL that first returned a key set or a discovery document. Later fetches use only this URL.
    resolved: OnceLock<String>,
    agent: ureq::Agent,
    clock: SharedClock,
}

impl Provider {
    /// Validates the URL and creates the HTTP client. Fetches nothing yet, because an unavailable provider
    /// must not keep a broker from starting.
    pub(super) fn new(url: &str, clock: SharedClock) -> Result<Self, ConfigError> {
        let (url, agent) = client_for(url, "--auth-token-jwks")?;
        Ok(Self { url, resolved: OnceLock::new(), agent, clock })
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
            // An issuer's URL may return anything, such as an error, a redirect or a login form. An issuer's
            // URL never has a query.
            Err(
                direct @ (FetchError::UnknownDocument
                | FetchError::Http(ureq::Error::StatusCode(_) | ureq::Error::BodyExceedsLimit(_))),
            ) if self.url.query().is_none() => resolve(discovery_url)
                .map_err(|error| FetchError::Neither { direct: direct.into(), discovery: error.into() }),
            outcome => outcome,
        }
    }

    /// Fetches `url` and returns the response if it is a key set or a discovery document.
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

/// Validates the URL of a provider, which is the value of `flag`, and returns it with an HTTP client for it.
pub(super) fn client_for(url: &str, flag: &str) -> Result<(Uri, ureq::Agent), ConfigError> {
    let wrong = |reason: &str| ConfigError::new(flag, reason);
    let url: Uri = url.parse().map_err(|_| wrong("the value is not a valid URL"))?;
    if !is_secure(&url) {
        return Err(wrong(
            "the URL must begin with https://, because keys fetched over plain HTTP could be tampered with",
        ));
    }
    let agent = ureq::Agent::config_builder().max_redirects(0);
    let agent = if url.scheme_str() == Some("https") {
        let ca = system_authorities().ok_or_else(|| {
            wrong("no system CA certificates were found; set SSL_CERT_FILE to a file with the provider's CA certificate")
        })?;
        let tls = TlsClientConfig { ca, identity: None };
        tls.https_agent(agent.build()).map_err(|error| wrong(&error.to_string()))?
    } else {
        agent.proxy(None).build().into()
    };
    Ok((url, agent))
}

/// Returns whether keys may be fetched from `url`, which must use HTTPS unless it points to this machine.
pub(super) fn is_secure(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|host| host.is_loopback());
    url.scheme_str() == Some("https") || (url.scheme_str() == Some("http") && is_local)
}
