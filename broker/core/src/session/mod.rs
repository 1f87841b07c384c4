//! Manages a client's session: its login, its permissions, and the memory that its requests use.
//!
//! Every protocol handler authenticates its clients here, and so does every HTTP request. The handler closes
//! the connection when [`Session::ended`] resolves, and receives large frames through an [`Intake`]. This
//! module must never depend on a protocol's commands or error codes.

mod arrivals;
mod credentials;
mod intake;
mod memory;
mod payers;
mod permits;
mod unsent;

use std::sync::Arc;

use magnetar_broker_cluster::node::Node;
use magnetar_common::identity::sign_on::SignOn;
use magnetar_common::topic_name::TopicName;

pub use magnetar_broker_cluster::socket::Socket;
use magnetar_broker_metadata::access::users::KnownUser;
use magnetar_broker_metadata::access::{Caller, Denied, Login, Permission};
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::accounts::{Account, Refused};
use magnetar_broker_topic::policies::Grants;
use magnetar_common::identity::{self, Rejected};
use magnetar_common::net::Link;
use magnetar_common::shutdown::Signal;

pub use self::arrivals::Payer;
use self::credentials::Credentials;
pub use self::credentials::Renewal;
pub use self::intake::{Intake, Received, UNCHARGED_BYTES};
pub use self::memory::{Evicted, RequestCharge, RequestMemory};
use self::payers::Payers;
pub use self::permits::Permit;
use self::permits::Permits;
pub use self::unsent::{StalledReaders, UNSENT_STEP_BYTES, Unsent};

/// The state that all sessions of a broker share.
#[derive(magnetar_common::ThreadSafe)]
pub struct Sessions {
    node: Arc<Node>,
    pub stalled_readers: StalledReaders,
    /// The memory of large requests that are being received or handled.
    pub request_memory: RequestMemory,
    /// The console's client of an identity provider, if it has one.
    pub sign_on: Option<Arc<SignOn>>,
}

impl Sessions {
    pub fn new(node: &Arc<Node>, sign_on: Option<Arc<SignOn>>) -> Self {
        let request_memory = RequestMemory::new(node.accounts.clone(), Arc::clone(&node.clock));
        Sessions {
            node: Arc::clone(node),
            stalled_readers: StalledReaders::default(),
            request_memory,
            sign_on,
        }
    }

    /// Returns the memory account to charge for receiving a message to a topic of any broker. The caller has
    /// checked the client's permission.
    pub async fn payer_of_message(&self, topic: &TopicName) -> Payer {
        // An error is ignored here, because the publish itself reports unreadable policies.
        let is_throttled = self.node.policies.of(topic).await.is_ok_and(|policies| {
            policies.publish_rate.is_limited()
                || policies.resource_groups.iter().any(|group| group.publish.is_limited())
        });
        Payer::of_message(topic.namespace().tenant(), is_throttled)
    }
}

/// An authenticated client. Clones share one session.
#[derive(Clone)]
pub struct Session(Arc<Shared>);

struct Shared {
    sessions: Arc<Sessions>,
    link: Link,
    caller: Caller,
    credentials: Credentials,
    secret: Secret,
    permits: Permits,
    payers: Arc<Payers>,
}

/// The secret with which a session was opened, as far as its end depends on it.
enum Secret {
    /// The credentials are verified periodically.
    Login,
    /// The credentials are verified periodically, and the signal is triggered when their stored user changes.
    UserLogin(Signal),
    /// The protocol has checked the secret. The signal is triggered when it is changed or removed.
    CheckedByProtocol(Signal),
}

/// The reason why a session has ended. A temporary failure never ends a session.
#[derive(Debug, thiserror::Error)]
pub enum Ended {
    #[error("the credentials have expired; log in again with new ones")]
    Expired,
    /// The credentials failed a periodic verification, because their key or user was removed.
    #[error(transparent)]
    Rejected(Rejected),
    /// A permission of a [`Permit`] that is in use was revoked.
    #[error(transparent)]
    Revoked(Denied),
}

impl Session {
    /// Verifies the credentials and marks the link as admitted. Cancel-safe.
    ///
    /// [`Rejected::Unavailable`] is a temporary failure, which the handler must report in a way that makes
    /// the client retry.
    pub async fn login(sessions: &Arc<Sessions>, login: Login, link: &Link) -> Result<Self, Rejected> {
        Self::login_after(None, sessions, login, None, link).await
    }

    /// Works like [`Self::login`], on a connection that may have an earlier session. If both have the same role, the
    /// connection counts once against the limits. `original_details` is the value of a forwarding broker's header.
    #[magnetar_common::boxed]
    pub async fn login_after(
        earlier: Option<&Session>,
        sessions: &Arc<Sessions>,
        login: Login,
        original_details: Option<&[u8]>,
        link: &Link,
    ) -> Result<Self, Rejected> {
        let verified_at = sessions.node.clock.now();
        let verified = sessions.node.access.verify(&login, original_details, link).await?;
        let credentials = Credentials::new(login, verified.expires_ms, verified_at);
        let secret = verified.changed.map_or(Secret::Login, Secret::UserLogin);
        Self::new(earlier, sessions, link, verified.caller, credentials, secret)
    }

    /// Opens the session of a role whose secret the protocol checks itself, as with signed requests. The session ends
    /// when `removed` is given. The protocol marks the link as admitted once it has checked a signature.
    pub fn with_secret(
        earlier: Option<&Session>,
        sessions: &Arc<Sessions>,
        role: &str,
        link: &Link,
        removed: Signal,
    ) -> Result<Self, Rejected> {
        Self::checked_by_protocol(
            earlier,
            sessions,
            sessions.node.access.caller_with_role(role, link)?,
            link,
            removed,
        )
    }

    /// Works like [`Self::with_secret`], for a stored user.
    pub fn of_user(
        earlier: Option<&Session>,
        sessions: &Arc<Sessions>,
        user: &KnownUser,
        link: &Link,
    ) -> Result<Self, Rejected> {
        let caller = sessions.node.access.caller_of_user(user, link)?;
        Self::checked_by_protocol(earlier, sessions, caller, link, user.changed.clone())
    }

    fn checked_by_protocol(
        earlier: Option<&Session>,
        sessions: &Arc<Sessions>,
        caller: Caller,
        link: &Link,
        removed: Signal,
    ) -> Result<Self, Rejected> {
        let login = Login { credentials: identity::Credentials::None, original: None };
        let credentials = Credentials::new(login, None, sessions.node.clock.now());
        Self::new(earlier, sessions, link, caller, credentials, Secret::CheckedByProtocol(removed))
    }

    fn new(
        earlier: Option<&Session>,
        sessions: &Arc<Sessions>,
        link: &Link,
        caller: Caller,
        credentials: Credentials,
        secret: Secret,
    ) -> Result<Self, Rejected> {
        let payers = match earlier.filter(|earlier| earlier.0.caller == caller) {
            Some(earlier) => Ok(Arc::clone(&earlier.0.payers)),
            None => Payers::new(
                &sessions.node.accounts,
                caller.principal(),
                sessions.node.access.is_superuser(&caller),
            )
            .map(Arc::new),
        };
        let payers = payers.map_err(|refused| {
            tracing::warn!(peer = link.peer, reason = %refused, "rejecting a login");
            Rejected::Unavailable("the role has too many connections to this broker")
        })?;
        Ok(Self(Arc::new(Shared {
            payers,
            sessions: Arc::clone(sessions),
            link: link.clone(),
            caller,
            credentials,
            secret,
            permits: Permits::new(sessions.node.policies.changes().count()),
        })))
    }

    /// Returns the authenticated role, which never changes.
    pub fn caller(&self) -> &Caller {
        &self.0.caller
    }

    /// Checks the permission for a single request. Use [`Self::permit`] for a producer, consumer or stream
    /// that stays open. Cancel-safe.
    ///
    /// [`Denied::Unknown`] is a temporary failure, which the handler must report in a way that makes the
    /// client retry.
    pub async fn check(&self, permission: &Permission) -> Result<(), Denied> {
        self.check_and_enter(permission).await.map(drop)
    }

    /// Works like [`Self::check`], for a permission that every request needs again. While the grants cannot be read, those
    /// that the session has last known decide, so the caller must not remember the result.
    pub async fn check_again(&self, permission: &Permission) -> Result<(), Denied> {
        let checked = self.check(permission).await;
        if matches!(checked, Err(Denied::Unknown(StoreError::Metadata(_))))
            && let Some(grants) = self.outdated_grants(permission)
        {
            Box::pin(self.0.sessions.node.access.check_with(&self.0.caller, permission, Some(&grants)))
                .await?;
            return self.enter(permission).map(drop);
        }
        checked
    }

    /// Returns the refusal if the last known grants forbid what the session has been allowed so far. It is for a check that
    /// could not read the current grants.
    #[magnetar_common::boxed]
    pub async fn last_known_refusal(&self, permission: &Permission) -> Option<Denied> {
        let grants = self.outdated_grants(permission)?;
        let checked = self.0.sessions.node.access.check_with(&self.0.caller, permission, Some(&grants)).await;
        checked.err().filter(|denied| matches!(denied, Denied::Forbidden { .. }))
    }

    fn outdated_grants(&self, permission: &Permission) -> Option<Arc<Grants>> {
        let namespace = permission.namespace().filter(|_| self.0.sessions.node.access.is_on())?;
        self.0.sessions.node.policies.outdated_grants(namespace, self.0.permits.changes_at_login)
    }

    /// Checks a permission, counts the session against the connection limit of the permission's tenant, and returns that
    /// tenant's account. Administration needs neither, so that it works while a tenant is at its limits.
    async fn check_and_enter(&self, permission: &Permission) -> Result<Option<Account>, Denied> {
        let sessions = &self.0.sessions;
        let check = || sessions.node.access.check(&self.0.caller, permission);
        // A client that is at work must not wait for each read during an outage.
        if self.outdated_grants(permission).is_some() && !sessions.node.access.is_superuser(&self.0.caller) {
            Box::pin(sessions.node.reads.unless_silent(check())).await??;
        } else {
            check().await?;
        }
        if let Some(namespace) = permission.namespace()
            && sessions.node.access.is_on()
            && !sessions.node.access.is_superuser(&self.0.caller)
        {
            self.0.permits.note_use(namespace);
        }
        self.enter(permission)
    }

    fn enter(&self, permission: &Permission) -> Result<Option<Account>, Denied> {
        match permission.tenant() {
            Some(tenant) if !permission.is_administrative() => {
                self.0.payers.enter(tenant).map(Some).map_err(|refused| self.deny(&refused))
            }
            _ => Ok(None),
        }
    }

    /// Returns a temporary failure for a limit. It is logged, because some protocols cannot tell their clients a reason.
    fn deny(&self, refused: &Refused) -> Denied {
        tracing::warn!(peer = self.0.link.peer, reason = %refused, "rejecting a client's request");
        Denied::Unknown(StoreError::Unplaced(refused.to_string()))
    }

    /// Returns the account that pays for whatever belongs to the whole connection. It is a tenant's only after a
    /// permission in that tenant has been granted.
    pub fn account(&self) -> Account {
        self.0.payers.current()
    }

    /// Returns the tenants in which the session has used a permission.
    pub(crate) fn tenants(&self) -> Vec<String> {
        self.0.payers.tenants()
    }

    /// Returns an empty charge for the connection's output. The broker calls `disconnect` if the client does not read it
    /// while others wait for the memory.
    pub fn unsent(&self, disconnect: impl Fn() + Send + Sync + 'static) -> Unsent {
        Unsent::new(Arc::clone(&self.0.payers), self.0.sessions.stalled_readers.clone(), disconnect)
    }

    /// Resolves when the credentials become invalid, or when a [`Permit`] that is in use is revoked. Never
    /// resolves if authentication is disabled.
    ///
    /// Run this in its own task, so that a client that is throttled or does not read cannot delay it.
    pub async fn ended(&self, renewal: Renewal<'_>) -> Ended {
        if !self.0.sessions.node.access.is_on() {
            return std::future::pending().await;
        }
        let invalid = async {
            let removed = async |signal: &Signal| {
                signal.triggered().await;
                Ended::Rejected(Rejected::Invalid("the user or the access key was removed or changed"))
            };
            match &self.0.secret {
                Secret::Login => self.credentials_ended(renewal).await,
                Secret::CheckedByProtocol(signal) => removed(signal).await,
                Secret::UserLogin(signal) => tokio::select! {
                    biased;
                    ended = removed(signal) => ended,
                    ended = Box::pin(self.credentials_ended(renewal)) => ended,
                },
            }
        };
        let ended = tokio::select! {
            ended = invalid => ended,
            denied = self.permit_revoked() => Ended::Revoked(denied),
        };
        tracing::info!(peer = self.0.link.peer, role = self.caller().principal(), reason = %ended, "closing a client's session because its credentials or permissions are not valid any more");
        ended
    }
}
