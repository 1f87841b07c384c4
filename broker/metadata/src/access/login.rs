//! Turns a client's credentials into a [`Caller`]: those of stored users here, and all others through the authenticator.

use std::sync::Arc;
use std::time::Duration;

use magnetar_common::identity::{Authenticator, Credentials, Identity, Rejected, check_role, tokens};
use magnetar_common::net::Link;
use magnetar_common::net::tls::{Certificate, Subject};
use magnetar_common::shutdown::Signal;
use serde_json::Value;

use super::Access;
use super::caller::{Caller, Party, UserId, host_of};
use super::users::{KnownUser, PASSWORD_BYTES_MAX};

/// The error for both an unknown user and a wrong password, so that user names cannot be probed.
pub(super) const INVALID_LOGIN: Rejected = Rejected::Invalid("unknown user or wrong password");
const THROTTLED: Rejected =
    Rejected::Unavailable("too many logins of this user from this address have failed");
const UNMAPPED: Rejected = Rejected::Invalid(
    "no rule of --auth-tls-principal-rules matches the subject of the client's certificate",
);
const TOO_MANY_GROUPS: Rejected = Rejected::Invalid(
    "the identity provider has left the groups out of the token, because they are too many; have it list only the \
     groups that are assigned to the application",
);
/// Maximum length of a user's name in the log.
const LOGGED_NAME_BYTES_MAX: usize = 255;

/// The result of checking a secret, as far as the throttle depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    Right,
    /// The secret is wrong, and trying it tells the client nothing new: it has failed before, or was replaced.
    Stale,
    Guess,
}

/// The credentials that a client presents, before they are verified.
#[derive(Clone, Debug)]
pub struct Login {
    pub credentials: Credentials,
    /// The original principal: the role on whose behalf the client claims to act.
    pub original: Option<String>,
}

/// A client whose credentials are valid.
pub struct Verified {
    pub caller: Caller,
    /// The expiry time of the credentials, in ms since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// Given when the stored user changes or is deleted.
    pub changed: Option<Signal>,
}

impl Verified {
    fn new(party: Party, expires_ms: Option<u64>) -> Self {
        Verified { caller: Caller { direct: Arc::new(party), original: None }, expires_ms, changed: None }
    }

    fn of_user(known: &KnownUser, link: &Link) -> Self {
        let user = Some(UserId {
            name: known.user.name.clone(),
            home: known.home.clone(),
            created_ms: known.user.created_ms(),
        });
        let party = Party { user, ..Party::new(known.user.role.clone(), link) };
        Verified { changed: Some(known.changed.clone()), ..Verified::new(party, None) }
    }
}

impl Access {
    /// Authenticates a client and marks its link as admitted. Returns the caller and the expiry time of its
    /// credentials, in ms since the Unix epoch. Cancel-safe.
    pub async fn admit(&self, login: &Login, link: &Link) -> Result<(Caller, Option<u64>), Rejected> {
        let verified = self.verify(login, None, link).await?;
        Ok((verified.caller, verified.expires_ms))
    }

    /// Works like [`Self::admit`]. `details` is the value of the header [`super::ORIGINAL_DETAILS`], which counts only
    /// if a superuser has sent it.
    #[magnetar_common::boxed]
    pub async fn verify(
        &self,
        login: &Login,
        details: Option<&[u8]>,
        link: &Link,
    ) -> Result<Verified, Rejected> {
        self.check_transport(link)?;
        let Some(authenticator) = &self.authenticator else {
            return Ok(Verified::new(Party::default(), None));
        };
        let mut verified = match &login.credentials {
            Credentials::Basic(pair) => self.verify_password(authenticator, pair, link).await?,
            other => self.verify_configured(authenticator, other, link).await?,
        };
        if let Some(role) = login.original.clone().filter(|role| !role.is_empty()) {
            let mut original = Party::new(role, link);
            if let Some(details) = details.filter(|_| self.is_superuser_party(&verified.caller.direct)) {
                let malformed = Rejected::Invalid("the details of the original principal are malformed");
                original = original.with_details(details).ok_or(malformed)?;
            }
            verified.caller.original = Some(Arc::new(original));
        }
        self.check_proxy(&verified.caller)?;
        link.admitted.trigger();
        Ok(verified)
    }

    /// Verifies credentials with the keys and files of the broker's configuration.
    async fn verify_configured(
        &self,
        authenticator: &Authenticator,
        credentials: &Credentials,
        link: &Link,
    ) -> Result<Verified, Rejected> {
        let certificate = self.certificate_of(link);
        let is_unmapped =
            link.certificate.is_some() && certificate.is_none() && !self.principal_rules.is_empty();
        let with_role = Link { certificate, ..Link::default() };
        let Identity { role, expires_ms } = match authenticator.authenticate(credentials, &with_role).await {
            Err(Rejected::Missing(_)) if is_unmapped => return Err(UNMAPPED),
            Err(Rejected::Missing(methods)) if methods.is_empty() => {
                return Err(Rejected::Missing("a password".into()));
            }
            Err(Rejected::Missing(methods)) if !self.has_password_file && !self.users.is_empty() => {
                return Err(Rejected::Missing(format!("{methods} or a password")));
            }
            identity => identity?,
        };
        let mut party = Party::new(role, link);
        if let (Credentials::Token(token), Some(claim)) = (credentials, &self.groups_claim) {
            party.groups = groups_in(token, claim)?;
        }
        let is_certified = |certificate: Certificate| {
            certificate.name == party.role && Some(certificate.expires_ms) == expires_ms
        };
        if with_role.certificate.is_some_and(is_certified)
            && let Some(subject) =
                link.certificate.as_ref().and_then(|certificate| Subject::parse(&certificate.name))
        {
            party.set_subject(&subject);
        }
        Ok(Verified::new(party, expires_ms))
    }

    /// Returns the link's certificate with its role as the name, if it has a role.
    fn certificate_of(&self, link: &Link) -> Option<Certificate> {
        let certificate = link.certificate.as_ref()?;
        // A program that has assembled the service itself may pass common names.
        let Some(subject) = Subject::parse(&certificate.name) else { return Some(certificate.clone()) };
        Some(Certificate { name: self.principal_rules.role_of(&subject)?, ..*certificate })
    }

    /// Verifies `user:password`. A stored user does not hide a user of the same name in the password file.
    async fn verify_password(
        &self,
        authenticator: &Authenticator,
        pair: &[u8],
        link: &Link,
    ) -> Result<Verified, Rejected> {
        let mut parts = pair.splitn(2, |byte| *byte == b':');
        let name = String::from_utf8_lossy(parts.next().unwrap_or_default());
        let password = parts.next().unwrap_or_default();
        if self.throttle.is_full(&name, host_of(link), self.clock.now()) {
            log_failure(&name, link, &THROTTLED);
            return Err(THROTTLED);
        }
        let known = self.stored_user(&name).await?;
        let outcome = match &known {
            Some(known) if self.users.has_password(known, password).await? => {
                Ok(Verified::of_user(known, link))
            }
            Some(_) if !self.has_password_file && self.certificate_of(link).is_none() => Err(INVALID_LOGIN),
            _ => self.verify_configured(authenticator, &Credentials::Basic(pair.to_vec()), link).await,
        };
        let mut outcome = match outcome {
            Err(Rejected::Missing(_)) if !self.users.is_empty() => Err(INVALID_LOGIN),
            outcome => outcome,
        };
        let has_failed = matches!(outcome, Err(Rejected::Invalid(_)));
        // RabbitMQ's OAuth clients send a bare token. It is tried last, because a real password may have the same form.
        if matches!(outcome, Err(Rejected::Invalid(_) | Rejected::Missing(_)))
            && let Some(token) = authenticator.token_in(password)
        {
            outcome = self.verify_configured(authenticator, &token, link).await;
            // A token proves nothing about the named user, so it does not count as a login of that user.
            if outcome.is_ok() {
                return outcome;
            }
        }
        if has_failed && known.is_none() && !self.users.is_empty() && password.len() <= PASSWORD_BYTES_MAX {
            // A wrong name takes as long as a wrong password.
            self.users.derive_verifiers_in_vain(&name, password).await?;
        }
        let attempt = match (has_failed, self.guesses.contains(pair)) {
            (false, _) => Attempt::Right,
            (true, true) => Attempt::Stale,
            (true, false) => Attempt::Guess,
        };
        let delay = self.count_login(&name, link, attempt)?;
        // A guess whose result was withheld has not been counted, so it must count when it is repeated.
        if has_failed {
            self.guesses.insert(pair);
        }
        self.delay_result(delay).await;
        outcome
    }

    /// Returns the stored user of this name, for a protocol that checks a secret itself.
    pub async fn stored_user(&self, name: &str) -> Result<Option<Arc<KnownUser>>, Rejected> {
        self.wait_for_users().await?;
        Ok(self.users.get(name))
    }

    /// Returns the stored user that has an access key.
    pub async fn owner_of_key(&self, access_key: &str) -> Result<Option<Arc<KnownUser>>, Rejected> {
        self.wait_for_users().await?;
        Ok(self.users.owner_of_key(access_key))
    }

    async fn wait_for_users(&self) -> Result<(), Rejected> {
        self.wait_for_copies()
            .await
            .map_err(|_| Rejected::Unavailable("the broker is still reading the users"))
    }

    /// Counts the check of a secret, and delays its result if many have failed. The client must not learn the result
    /// unless this succeeds.
    pub async fn throttle_login(&self, name: &str, link: &Link, attempt: Attempt) -> Result<(), Rejected> {
        self.delay_result(self.count_login(name, link, attempt)?).await;
        Ok(())
    }

    fn count_login(&self, name: &str, link: &Link, attempt: Attempt) -> Result<Duration, Rejected> {
        let delay = self.throttle.delay(name, host_of(link), attempt == Attempt::Guess, self.clock.now());
        if delay.is_none() {
            log_failure(name, link, &THROTTLED);
        } else if attempt != Attempt::Right {
            log_failure(name, link, &INVALID_LOGIN);
        }
        delay.ok_or(THROTTLED)
    }

    async fn delay_result(&self, delay: Duration) {
        if !delay.is_zero() {
            self.clock.sleep(delay).await;
        }
    }

    /// Returns the caller for a role whose secret the protocol checks itself, as with a signed request. The protocol marks
    /// the link as admitted once it has done so.
    pub fn caller_with_role(&self, role: &str, link: &Link) -> Result<Caller, Rejected> {
        self.checked(Verified::new(Party::new(role.to_owned(), link), None).caller, link)
    }

    /// Works like [`Self::caller_with_role`], for a stored user.
    pub fn caller_of_user(&self, known: &KnownUser, link: &Link) -> Result<Caller, Rejected> {
        self.checked(Verified::of_user(known, link).caller, link)
    }

    fn checked(&self, caller: Caller, link: &Link) -> Result<Caller, Rejected> {
        self.check_transport(link)?;
        self.check_proxy(&caller)?;
        Ok(caller)
    }

    pub(super) fn check_transport(&self, link: &Link) -> Result<(), Rejected> {
        if self.tls_required && !link.is_encrypted {
            return Err(Rejected::Invalid("this broker requires TLS; use pulsar+ssl:// or https://"));
        }
        Ok(())
    }

    /// Checks that a proxy names an original principal, and that no other role does. A superuser may also name
    /// one, as brokers do when they forward a request, because that gains it no permissions.
    fn check_proxy(&self, caller: &Caller) -> Result<(), Rejected> {
        let Some(authenticator) = &self.authenticator else { return Ok(()) };
        let proxies = &authenticator.roles().proxies;
        let is_proxy = proxies.contains(&caller.direct.role);
        match &caller.original {
            None if is_proxy => Err(Rejected::Invalid("a proxy must name its original principal")),
            None => Ok(()),
            Some(_) if !is_proxy && !self.is_superuser_party(&caller.direct) => {
                Err(Rejected::Invalid("only a proxy role or a superuser may name an original principal"))
            }
            Some(original) if proxies.contains(&original.role) => {
                Err(Rejected::Invalid("the original principal must not be a proxy"))
            }
            Some(original) => check_role(&original.role),
        }
    }
}

fn log_failure(name: &str, link: &Link, reason: &Rejected) {
    let user = &name[..name.floor_char_boundary(LOGGED_NAME_BYTES_MAX)];
    tracing::info!(user, peer = link.peer, %reason, "a user's login has failed");
}

/// Returns the roles in a claim of a token that has been verified. Dots in the claim's name lead into nested objects,
/// unless the token has a claim of exactly that name.
fn groups_in(token: &str, claim: &str) -> Result<Vec<String>, Rejected> {
    let token = tokens::inspect(token).unwrap_or_default();
    let claims = &token["claims"];
    let listed =
        claims.get(claim).unwrap_or_else(|| claim.split('.').fold(claims, |inner, name| &inner[name]));
    // Entra ID refers to another source instead of listing many groups. A rule may deny something to any of them.
    let is_elsewhere = claims["_claim_names"].get(claim).is_some()
        || (claim == "groups" && (claims["hasgroups"] == true || claims["hasgroups"] == "true"));
    if is_elsewhere {
        return Err(TOO_MANY_GROUPS);
    }
    let values = listed.as_array().map_or(std::slice::from_ref(listed), Vec::as_slice);
    let roles = values.iter().filter_map(Value::as_str).filter(|role| check_role(role).is_ok());
    let mut groups = Vec::from_iter(roles.map(str::to_owned));
    groups.sort_unstable();
    groups.dedup();
    Ok(groups)
}
