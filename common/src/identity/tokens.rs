//! Verifies JSON Web Tokens (RFC 7519) and extracts their roles.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, AlgorithmFamily, Header, Validation};
use serde::de::{Deserialize, Deserializer, Error, MapAccess, Visitor};
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;

use super::keys::{self, Key};
use super::provider::ProviderKeys;
use super::published::KeySetCache;
use super::{ConfigError, Identity, Rejected, TokenConfig, key_set, run_blocking, signatures};
use crate::clock::SharedClock;
use crate::reloaded::{File, Reloadable};

/// Maximum length of a token, in bytes. Fits tokens that list hundreds of groups.
const TOKEN_BYTES_MAX: usize = 16 << 10;
/// Tolerated clock skew for a token's `nbf` (not before) claim. The expiry time has no such leeway.
const NOT_BEFORE_LEEWAY_MS: u64 = 5_000;

const MALFORMED: Rejected = Rejected::Invalid("the token is not a well-formed, signed JSON Web Token");
pub(super) const UNKNOWN_KEY: Rejected =
    Rejected::Invalid("the token is not signed with any of the configured keys");

/// Decodes a token's header and claims without verifying anything.
pub fn inspect(token: &str) -> Option<Value> {
    let token = jsonwebtoken::dangerous::insecure_decode::<Value>(strip_wrapping(token)).ok()?;
    Some(json!({ "header": token.header, "claims": token.claims }))
}

/// Returns whether a secret has the three parts and the header of a token. Nothing is verified.
pub(super) fn is_token(secret: &[u8]) -> bool {
    secret.len() <= TOKEN_BYTES_MAX
        && std::str::from_utf8(secret).is_ok_and(|text| jsonwebtoken::decode_header(text).is_ok())
}

/// Strips the text that is often copied along with a token: the HTTP header name and scheme, the prefix of
/// Pulsar's `authParams`, and quotes.
pub(super) fn strip_wrapping(text: &str) -> &str {
    let mut token = text.trim();
    token = token.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(token);
    for prefix in ["authorization:", "bearer ", "token:"] {
        if let Some((head, rest)) = token.split_at_checked(prefix.len())
            && head.eq_ignore_ascii_case(prefix)
        {
            token = rest.trim_start();
        }
    }
    token
}

pub(super) struct Tokens {
    config: TokenConfig,
    files: Vec<Reloadable<Arc<[Key]>, ConfigError>>,
    published: Option<Arc<KeySetCache>>,
    clock: SharedClock,
}

struct Unverified {
    header: Header,
    token: String,
}

impl Tokens {
    pub(super) fn load(config: TokenConfig, clock: SharedClock) -> Result<Self, ConfigError> {
        signatures::install();
        let mut files = Vec::new();
        for path in &config.secrets {
            files.push(load_key_file(path, |file| Ok(vec![keys::secret(file)?]))?);
        }
        for path in &config.public_keys {
            let allowed = config.algorithms.clone();
            files.push(load_key_file(path, move |file| keys::public(file, &allowed))?);
        }
        let mut published = None;
        match &config.key_set {
            Some(url) if url.contains("://") => {
                published = Some(Arc::new(KeySetCache::new(url, clock.clone())?))
            }
            Some(path) => files.push(load_key_file(Path::new(path), key_set::parse_file)?),
            None => {}
        }
        Ok(Self { config, files, published, clock })
    }

    /// Verifies a token with the keys from files, and then with the identity provider's keys. Signatures are
    /// checked on a blocking thread, under a permit of `checks`. Cancel-safe.
    pub(super) async fn verify(
        self: &Arc<Self>,
        token: &str,
        checks: &Arc<Semaphore>,
    ) -> Result<Identity, Rejected> {
        // Clients send the contents of their token file unmodified.
        let token = Arc::new(self.parse(strip_wrapping(token))?);
        if !self.files.is_empty() {
            let this = self.clone();
            let token = token.clone();
            let with_files = move || {
                let sets: Vec<_> = this.files.iter().map(Reloadable::current).collect();
                this.verify_with(&token, &sets, None)
            };
            let outcome = run_blocking(checks, with_files).await?;
            if outcome != Err(UNKNOWN_KEY) {
                return outcome;
            }
        }
        // A provider never publishes HMAC secrets, so a provider outage must not delay the rejection of an
        // HMAC token.
        let is_public = token.header.alg.family() != AlgorithmFamily::Hmac;
        let published = self.published.as_ref().filter(|_| is_public).ok_or(UNKNOWN_KEY)?;
        let with_published = |set: ProviderKeys| {
            let this = self.clone();
            let token = token.clone();
            let verify = move || this.verify_with(&token, &[set.keys], set.issuer.as_deref());
            async move { run_blocking(checks, verify).await? }
        };
        published.verify(with_published).await
    }

    fn parse(&self, token: &str) -> Result<Unverified, Rejected> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(Rejected::Invalid("the token is longer than 16 KiB"));
        }
        let header = jsonwebtoken::decode_header(token).map_err(|_| MALFORMED)?;
        if !self.config.algorithms.contains(&header.alg) {
            return Err(Rejected::Invalid(
                "the token's algorithm is not allowed; see --auth-token-algorithms",
            ));
        }
        Ok(Unverified { header, token: token.to_owned() })
    }

    fn verify_with(
        &self,
        Unverified { header, token }: &Unverified,
        sets: &[Arc<[Key]>],
        discovered_issuer: Option<&str>,
    ) -> Result<Identity, Rejected> {
        let fits = |key: &&Key| {
            let is_another = key.id.is_some() && header.kid.is_some() && key.id != header.kid;
            key.key.family() == header.alg.family() && !is_another
        };
        let validation = self.validation(header.alg, discovered_issuer);
        for key in sets.iter().flat_map(|set| set.iter()).filter(fits) {
            return match jsonwebtoken::decode(token, &key.key, &validation).map_err(|error| error.into_kind())
            {
                Ok(token) => self.identity(token.claims),
                Err(ErrorKind::InvalidSignature) => continue,
                Err(ErrorKind::InvalidAudience) => {
                    Err(Rejected::Invalid("the token is for another audience; see --auth-token-audience"))
                }
                Err(ErrorKind::InvalidIssuer) => {
                    Err(Rejected::Invalid("the token is from another issuer; see --auth-token-issuer"))
                }
                Err(ErrorKind::MissingRequiredClaim(_)) => Err(Rejected::Invalid(
                    "the token is missing its required audience (aud) or issuer (iss) claim",
                )),
                Err(_) => Err(MALFORMED),
            };
        }
        Err(UNKNOWN_KEY)
    }

    fn validation(&self, algorithm: Algorithm, discovered_issuer: Option<&str>) -> Validation {
        let mut validation = Validation::new(algorithm);
        // `identity` checks the times against the injected clock, and Pulsar's tokens need not have an expiry
        // time.
        validation.validate_exp = false;
        validation.required_spec_claims.clear();
        validation.validate_aud = self.config.audience.is_some();
        if let Some(audience) = &self.config.audience {
            validation.set_audience(&[audience]);
            validation.required_spec_claims.insert("aud".into());
        }
        // Some providers sign for all their customers with the same keys.
        if let Some(issuer) = self.config.issuer.as_deref().or(discovered_issuer) {
            validation.set_issuer(&[issuer]);
            validation.required_spec_claims.insert("iss".into());
        }
        validation
    }

    fn identity(&self, Claims(claims): Claims) -> Result<Identity, Rejected> {
        let ms = |seconds: &Value| seconds.as_f64().map(|seconds| (seconds * 1e3) as u64).ok_or(MALFORMED);
        let now_ms = self.clock.unix_ms();
        let expires_ms = claims.get("exp").map(ms).transpose()?;
        if expires_ms.is_some_and(|end| end <= now_ms) {
            return Err(Rejected::Invalid("the token has expired"));
        }
        if claims.get("nbf").map(ms).transpose()?.is_some_and(|begin| begin > now_ms + NOT_BEFORE_LEEWAY_MS) {
            return Err(Rejected::Invalid("the token is not valid yet"));
        }
        let role = claims.get(&self.config.role_claim).and_then(|role| role.get(0).unwrap_or(role).as_str());
        Ok(Identity {
            role: role
                .ok_or(Rejected::Invalid("the token has no role claim; see --auth-token-claim"))?
                .to_owned(),
            expires_ms,
        })
    }
}

fn load_key_file(
    path: &Path,
    parse: impl Fn(&File) -> Result<Vec<Key>, ConfigError> + Send + Sync + 'static,
) -> Result<Reloadable<Arc<[Key]>, ConfigError>, ConfigError> {
    Reloadable::load(vec![path.to_owned()], move |files| parse(&files[0]).map(Arc::from))
}

/// A token's claims. Duplicate claim names are rejected, because the issuer may have validated the other
/// value.
struct Claims(Map<String, Value>);

impl<'de> Deserialize<'de> for Claims {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Claims(Map::new()))
    }
}

impl<'de> Visitor<'de> for Claims {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object of claims")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut claims: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = claims.next_entry()? {
            if self.0.insert(name, value).is_some() {
                return Err(A::Error::custom("a claim appears twice"));
            }
        }
        Ok(self)
    }
}
