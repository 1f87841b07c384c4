//! Manages the credentials of an open session: periodic verification, expiry and renewal.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_metadata::access::Login;
use magnetar_common::identity::Rejected;
use tokio::sync::watch;

use super::{Ended, Session};

/// Maximum time that a session stays open after its key or user was removed. `docs/operate/security.md` promises this
/// bound.
const REMOVAL_DELAY_MAX: Duration = Duration::from_secs(60);
/// Interval between verifications of a session's credentials. It leaves time for a slow verification and a
/// renewal within `REMOVAL_DELAY_MAX`.
const VERIFY_INTERVAL: Duration = Duration::from_secs(50);
/// Time that a client has to replace credentials that have become invalid.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(4);
const _: () = assert!(VERIFY_INTERVAL.as_secs() + RENEWAL_TIMEOUT.as_secs() < REMOVAL_DELAY_MAX.as_secs());

/// The expiry time of credentials that do not expire.
const NEVER: u64 = u64::MAX;

/// How a protocol replaces the credentials of an open session.
#[derive(Clone, Copy)]
pub enum Renewal<'a> {
    /// The protocol cannot renew credentials, so the session ends when they become invalid.
    Unsupported,
    /// The client sends new credentials without being asked.
    ByClient,
    /// The broker calls this function to ask the client for new credentials.
    OnRequest(&'a (dyn Fn() + Sync)),
}

pub(super) struct Credentials {
    current: watch::Sender<Arc<VerifiedLogin>>,
    /// The expiry time of `current`, or 0 once its verification has failed. Written only while `current` is locked.
    expires_ms: AtomicU64,
}

struct VerifiedLogin {
    login: Login,
    expires_ms: u64,
    /// The time at which the first verification began.
    verified_at: Duration,
}

impl Credentials {
    pub(super) fn new(login: Login, expires_ms: Option<u64>, verified_at: Duration) -> Self {
        let expires_ms = expires_ms.unwrap_or(NEVER);
        let accepted = VerifiedLogin { login, expires_ms, verified_at };
        Self { current: watch::Sender::new(Arc::new(accepted)), expires_ms: expires_ms.into() }
    }

    fn replace(&self, accepted: VerifiedLogin) {
        self.current.send_modify(|current| {
            self.expires_ms.store(accepted.expires_ms, Ordering::Relaxed);
            *current = Arc::new(accepted);
        });
    }

    /// Marks the credentials as invalid, unless the client has replaced `rejected` in the meantime.
    fn invalidate(&self, rejected: &Arc<VerifiedLogin>) {
        let current = self.current.borrow();
        if Arc::ptr_eq(&current, rejected) {
            self.expires_ms.store(0, Ordering::Relaxed);
        }
    }
}

impl Session {
    /// Returns the time until the credentials expire, or `None` if they never do. It is zero once they have expired or were removed.
    pub fn time_left(&self) -> Option<Duration> {
        let expires_ms = self.0.credentials.expires_ms.load(Ordering::Relaxed);
        (expires_ms != NEVER).then(|| self.time_until(expires_ms))
    }

    /// Returns the login that was accepted last.
    pub fn current_login(&self) -> Login {
        self.0.credentials.current.borrow().login.clone()
    }

    /// Replaces the credentials with new ones of the same role. After an error the old ones stay in force. Cancel-safe.
    #[magnetar_common::boxed]
    pub async fn renew(&self, login: Login) -> Result<(), Rejected> {
        let verified_at = self.0.sessions.node.clock.now();
        let expires_ms = self.verify(&login).await?.unwrap_or(NEVER);
        self.0.credentials.replace(VerifiedLogin { login, expires_ms, verified_at });
        Ok(())
    }

    pub(super) async fn credentials_ended(&self, renewal: Renewal<'_>) -> Ended {
        let mut current = self.0.credentials.current.subscribe();
        loop {
            let accepted = Arc::clone(&current.borrow_and_update());
            tokio::select! {
                biased;
                _ = current.changed() => {}
                ended = self.outlive(&accepted, renewal) => return ended,
            }
        }
    }

    /// Resolves when these credentials have become invalid and the time to renew them has passed.
    async fn outlive(&self, accepted: &Arc<VerifiedLogin>, renewal: Renewal<'_>) -> Ended {
        let clock = &self.0.sessions.node.clock;
        let mut verified_at = accepted.verified_at;
        let ended = loop {
            let now = clock.now();
            let time_left = self.time_until(accepted.expires_ms);
            let until_due = (verified_at + VERIFY_INTERVAL).saturating_sub(now);
            if time_left.is_zero() {
                break Ended::Expired;
            }
            if !until_due.is_zero() {
                clock.sleep(time_left.min(until_due)).await;
                continue;
            }
            // The future is boxed so that an idle session stays small.
            match self.verify(&accepted.login).boxed().await {
                // An unreachable key provider is no reason to end a session.
                Ok(_) | Err(Rejected::Unavailable(_)) => verified_at = now,
                Err(rejected) => break Ended::Rejected(rejected),
            }
        };
        self.0.credentials.invalidate(accepted);
        match renewal {
            Renewal::Unsupported => return ended,
            Renewal::ByClient => {}
            Renewal::OnRequest(request) => request(),
        }
        let until_deadline = (verified_at + REMOVAL_DELAY_MAX).saturating_sub(clock.now());
        clock.sleep(RENEWAL_TIMEOUT.min(until_deadline)).await;
        ended
    }

    /// Verifies a login for the session's role, and returns the expiry time of its credentials.
    async fn verify(&self, login: &Login) -> Result<Option<u64>, Rejected> {
        let (caller, expires_ms) = self.0.sessions.node.access.admit(login, &self.0.link).await?;
        if caller.has_other_groups_than(&self.0.caller) {
            // The token is valid, so the client must not get an error that it treats as final.
            return Err(Rejected::Unavailable("a token with other groups needs a new connection"));
        }
        if !caller.has_login_of(&self.0.caller) {
            return Err(Rejected::Invalid("renewed credentials must have the same role"));
        }
        Ok(expires_ms)
    }

    fn time_until(&self, unix_ms: u64) -> Duration {
        Duration::from_millis(unix_ms.saturating_sub(self.0.sessions.node.clock.unix_ms()))
    }
}
