//! Tracks the permissions that stay in use, and detects their revocation.
//!
//! A protocol that pushes messages holds a [`Permit`] for each open producer, consumer or stream, and a
//! revocation ends the session. A protocol in which every request names its topic calls [`Session::recheck`]
//! instead, and a revocation only makes those requests fail. While the grants cannot be read, existing
//! access continues in both cases, unless the last known grants forbid it.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_metadata::access::{Denied, Permission, Scope, Subscriptions};
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Session;

/// Delay between a change of policies and the check of permits, so that a burst of changes causes one check.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// The memory that is charged for whatever holds a permit, such as a producer or a consumer.
const HOLDER_BYTES: usize = 2 << 10;

/// Maximum number of namespaces whose grants a session keeps current.
const NAMESPACES_MAX: usize = 8;

/// The permissions with which a producer, a consumer or a stream was opened. They are checked again until the last clone is dropped.
#[derive(Clone, Default)]
pub struct Permit(Option<Arc<Issued>>);

struct Issued {
    permissions: Vec<Permission>,
    _charge: Option<Charge>,
}

impl Permit {
    /// Returns the tenant to which the first permission applies.
    pub fn tenant(&self) -> Option<&str> {
        self.0.as_ref()?.permissions.first()?.tenant()
    }

    /// Returns the topic that a producer's permit names.
    pub fn produced_topic(&self) -> Option<&TopicName> {
        match self.0.as_ref()?.permissions.first()? {
            Permission::Produce(Scope::Topic(topic)) => Some(topic),
            _ => None,
        }
    }

    /// Returns the subscription that a consumer's permit names.
    pub fn subscription(&self) -> Option<&str> {
        match self.0.as_ref()?.permissions.first()? {
            Permission::Consume(_, Subscriptions::Named(name)) => Some(name),
            _ => None,
        }
    }
}

pub(super) struct Permits {
    issued: Mutex<Vec<Weak<Issued>>>,
    /// The namespaces that the session has used last. Their grants are read after each change even if the client is idle,
    /// because an outage would otherwise bring back the access that the change has revoked.
    namespaces: Mutex<VecDeque<NamespaceName>>,
    pub(super) changes_at_login: u64,
    /// The notification that policies changed while a permit was being issued. The check after that change
    /// may have missed the permit.
    outdated: Notify,
}

impl Permits {
    pub(super) fn new(changes_at_login: u64) -> Self {
        Self {
            issued: Mutex::default(),
            namespaces: Mutex::default(),
            changes_at_login,
            outdated: Notify::new(),
        }
    }

    pub(super) fn note_use(&self, namespace: &NamespaceName) {
        let mut namespaces = self.namespaces.lock();
        if !namespaces.contains(namespace) {
            namespaces.truncate(NAMESPACES_MAX - 1);
            namespaces.push_front(namespace.clone());
        }
    }

    fn add(&self, permit: &Arc<Issued>) {
        let mut issued = self.issued.lock();
        if issued.len() == issued.capacity() {
            issued.retain(|permit| permit.strong_count() > 0);
            let in_use = issued.len();
            issued.reserve(in_use);
        }
        issued.push(Arc::downgrade(permit));
    }
}

impl Session {
    /// Checks all the permissions, and charges the permit's holder to the first one's tenant.
    /// [`Self::ended`] resolves if one of them is revoked while the permit is held. Cancel-safe.
    #[magnetar_common::boxed]
    pub async fn permit(&self, permissions: Vec<Permission>) -> Result<Permit, Denied> {
        let changes = self.0.sessions.node.policies.changes();
        let count = changes.count();
        let mut account = None;
        for permission in &permissions {
            account = account.or(self.check_and_enter(permission).await?);
        }
        let charge = account.map(|account| account.try_charge(Purpose::Clients, HOLDER_BYTES)).transpose();
        let issued =
            Arc::new(Issued { permissions, _charge: charge.map_err(|refused| self.deny(&refused))? });
        self.0.permits.add(&issued);
        if changes.count() != count {
            self.0.permits.outdated.notify_one();
        }
        Ok(Permit(Some(issued)))
    }

    /// Checks a permission again if policies have changed. `checked` is the count of policy changes at the last check, and is
    /// updated. Returns true if policies have changed and the permission still holds. The only error is [`Denied::Forbidden`].
    pub async fn recheck(
        &self,
        checked: &mut u64,
        permission: impl FnOnce() -> Permission,
    ) -> Result<bool, Denied> {
        let count = self.0.sessions.node.policies.changes().count();
        if *checked == count {
            return Ok(false);
        }
        match self.check_existing(&permission()).await {
            Ok(()) => *checked = count,
            Err(Denied::Unknown(_)) => {}
            Err(forbidden) => return Err(forbidden),
        }
        Ok(*checked == count)
    }

    /// Checks a permission that the session has had so far. If its own read fails, it is still refused by the grants that
    /// another session has read since the change.
    #[magnetar_common::boxed]
    async fn check_existing(&self, permission: &Permission) -> Result<(), Denied> {
        match self.check(permission).await {
            Err(unknown @ Denied::Unknown(_)) => {
                Err(self.last_known_refusal(permission).await.unwrap_or(unknown))
            }
            checked => checked,
        }
    }

    pub(super) async fn permit_revoked(&self) -> Denied {
        let changes = self.0.sessions.node.policies.changes();
        let mut checked = Some(self.0.permits.changes_at_login);
        loop {
            if let Some(count) = checked {
                tokio::select! {
                    () = changes.since(count) => {}
                    () = self.0.permits.outdated.notified() => {}
                }
            }
            self.0.sessions.node.clock.sleep(RECHECK_DELAY).await;
            let count = changes.count();
            checked = match self.check_permits().boxed().await {
                Ok(()) => Some(count),
                Err(Denied::Unknown(_)) => None,
                Err(forbidden) => return forbidden,
            };
        }
    }

    /// Checks all permits that are in use. A tenant whose grants cannot be read is not read again, so that it cannot
    /// hide a revocation in another tenant.
    #[magnetar_common::boxed]
    async fn check_permits(&self) -> Result<(), Denied> {
        let issued = self.0.permits.issued.lock().clone();
        let mut unreadable = HashSet::new();
        let mut outcome = Ok(());
        for permit in issued {
            let Some(permit) = permit.upgrade() else { continue };
            for permission in &permit.permissions {
                let tenant = permission.tenant().unwrap_or_default();
                if unreadable.contains(tenant) {
                    if let Some(forbidden) = self.last_known_refusal(permission).await {
                        return Err(forbidden);
                    }
                    continue;
                }
                match self.check_existing(permission).await {
                    Ok(()) => {}
                    Err(unknown @ Denied::Unknown(_)) => {
                        unreadable.insert(tenant.to_owned());
                        outcome = Err(unknown);
                    }
                    Err(forbidden) => return Err(forbidden),
                }
            }
            tokio::task::consume_budget().await;
        }
        let sessions = &self.0.sessions;
        let namespaces = self.0.permits.namespaces.lock().clone();
        for namespace in &namespaces {
            // A check that needs the grants later reads them itself if this fails.
            let _ = sessions.node.reads.unless_silent(sessions.node.policies.grants(namespace)).await;
        }
        outcome
    }
}

#[cfg(test)]
mod tests;
