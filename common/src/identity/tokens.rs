//! JSON Web Tokens (RFC 7519): which are taken, and whose they are.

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
use super::published::Published;
use super::{ConfigError, Identity, Rejected, TokenConfig, key_set, on_a_thread, signatures};
use crate::clock::SharedClock;
use crate::reloaded::{File, FromFiles};

/// Enough for tokens that list hundreds of groups.
const TOKEN_BYTES_MAX: usize = 16 << 10;
/// A new token is taken from an issuer whose clock is so far ahead. Expiry has no such leeway.
const AHEAD_MS: u64 = 5_000;

const MALFORMED: Rejected = Rejected::Invalid("the token is no well-formed, signed JSON Web Token");
pub(super) const UNKNOWN_KEY: Rejected =
    Rejected::Invalid("the token is not signed with a key that is known here");

/// Header and claims of a token as it states them. Nothing is verified.
pub fn inspect(token: &str) -> Option<Value> {
    let token = jsonwebtoken::dangerous::insecure_decode::<Value>(bare(token)).ok()?;
    Some(json!({ "header": token.header, "claims": token.claims }))
}

/// Strips what people copy along with a token: the HTTP header and its scheme, the prefix of Pulsar's `authParams`, and quotes.
pub(super) fn bare(text: &str) -> &str {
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
    files: Vec<FromFiles<Arc<[Key]>, ConfigError>>,
    published: Option<Arc<Published>>,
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
            files.push(follow(path, |file| Ok(vec![keys::secret(file)?]))?);
        }
        for path in &config.public_keys {
            let allowed = config.algorithms.clone();
            files.push(follow(path, move |file| keys::public(file, &allowed))?);
        }
        let mut published = None;
        match &config.key_set {
            Some(url) if url.contains("://") => {
                published = Some(Arc::new(Published::new(url, clock.clone())?))
            }
            Some(path) => files.push(follow(Path::new(path), key_set::parse_file)?),
            None => {}
        }
        Ok(Self { config, files, published, clock })
    }

    /// Tries the keys in files, then the provider's. Signatures are checked on a thread, under a permit of `checks`. Cancel-safe.
    pub(super) async fn verify(
        self: &Arc<Self>,
        token: &str,
        checks: &Arc<Semaphore>,
    ) -> Result<Identity, Rejected> {
        // Clients send the contents of their token file as they find them.
        let token = Arc::new(self.parse(bare(token))?);
        if !self.files.is_empty() {
            let (this, token) = (self.clone(), token.clone());
            let with_files = move || {
                let sets: Vec<_> = this.files.iter().map(FromFiles::current).collect();
                this.verify_with(&token, &sets, None)
            };
            let outcome = on_a_thread(checks, with_files).await?;
            if outcome != Err(UNKNOWN_KEY) {
                return outcome;
            }
        }
        // A provider publishes no secrets, so its outage must not delay the refusal of a token that is signed with one.
        let is_public = token.header.alg.family() != AlgorithmFamily::Hmac;
        let published = self.published.as_ref().filter(|_| is_public).ok_or(UNKNOWN_KEY)?;
        let with_published = |set: ProviderKeys| {
            let (this, token) = (self.clone(), token.clone());
            let verify = move || this.verify_with(&token, &[set.keys], set.issuer.as_deref());
            async move { on_a_thread(checks, verify).await? }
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
                    Err(Rejected::Invalid("the token is for another audience"))
                }
                Err(ErrorKind::InvalidIssuer) => Err(Rejected::Invalid("the token is of another issuer")),
                Err(ErrorKind::MissingRequiredClaim(_)) => {
                    Err(Rejected::Invalid("the token lacks its audience or its issuer"))
                }
                Err(_) => Err(MALFORMED),
            };
        }
        Err(UNKNOWN_KEY)
    }

    fn validation(&self, algorithm: Algorithm, discovered_issuer: Option<&str>) -> Validation {
        let mut validation = Validation::new(algorithm);
        // Times are compared with our own clock, and Pulsar's tokens need not expire.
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
        let (now_ms, expires_ms) = (self.clock.unix_ms(), claims.get("exp").map(ms).transpose()?);
        if expires_ms.is_some_and(|end| end <= now_ms) {
            return Err(Rejected::Invalid("the token has expired"));
        }
        if claims.get("nbf").map(ms).transpose()?.is_some_and(|begin| begin > now_ms + AHEAD_MS) {
            return Err(Rejected::Invalid("the token is not valid yet"));
        }
        let role = claims.get(&self.config.role_claim).and_then(|role| role.get(0).unwrap_or(role).as_str());
        Ok(Identity {
            role: role.ok_or(Rejected::Invalid("the token names no role"))?.to_owned(),
            expires_ms,
        })
    }
}

fn follow(
    path: &Path,
    parse: impl Fn(&File) -> Result<Vec<Key>, ConfigError> + Send + Sync + 'static,
) -> Result<FromFiles<Arc<[Key]>, ConfigError>, ConfigError> {
    FromFiles::load(vec![path.to_owned()], move |files| parse(&files[0]).map(Arc::from))
}

/// Each name once: of two, the issuer may have checked the other one.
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
                return Err(A::Error::custom("a claim stands twice"));
            }
        }
        Ok(self)
    }
}
