//! Marks a user as being deleted, finds the roles that end with it, and removes their rules.
//!
//! `deletion/users.rs` runs these steps in their order. No step may widen anybody's access.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use magnetar_broker_topic::policies::NOBODY;
use magnetar_common::metadata::Op;
use magnetar_common::topic_name::NamespaceName;

use super::directory::KnownUser;
use super::ended_roles::EndedRoles;
use super::manage::{UserError, check_controlled, not_found};
use super::record::{Secrets, User, local_name, short_name};
use crate::access::rules::{Effect, PatternGrant, Rule, WILDCARD};
use crate::access::{Access, Caller, LOADING_TIMEOUT};
use crate::cancellation::within;
use crate::namespace::{Mode, RemovedRoles, StoreError, Target};
use crate::records::{ROUTING, Record, RecordStore, key_of};

impl Access {
    /// Fails with `Invalid` if a namespace is the home of a user, which its deletion would delete too.
    pub async fn check_has_no_users(&self, namespace: &NamespaceName) -> Result<(), StoreError> {
        self.wait_for_copies().await?;
        match self.users.all().iter().find(|known| known.home == *namespace) {
            Some(known) => Err(StoreError::Invalid(format!(
                "namespace {namespace} is the home of users such as {:?}; delete them first",
                known.user.name
            ))),
            None => Ok(()),
        }
    }

    /// Fails if a deletion would take a user with it that the caller may not delete, or that is a superuser.
    pub(crate) async fn check_may_delete_homes(
        &self,
        caller: &Caller,
        target: &Target,
    ) -> Result<(), UserError> {
        self.wait_for_copies().await?;
        let (tenant, namespace) = match target {
            Target::Tenant(tenant) => (tenant.as_str(), None),
            Target::Namespace(namespace) => (namespace.tenant(), Some(namespace)),
            Target::Topic(_) => return Ok(()),
        };
        let deleter = self.deleter(caller, tenant).await?;
        for known in self.users.all() {
            if known.home.tenant() != tenant || namespace.is_some_and(|namespace| known.home != *namespace) {
                continue;
            }
            deleter.check(&known.user, tenant)?;
            if self.is_superuser_role(&known.user.role) {
                return Err(UserError::Store(StoreError::Invalid(format!(
                    "namespace {} is the home of the superuser {:?}; create another one elsewhere, and delete this one first",
                    known.home, known.user.name
                ))));
            }
        }
        Ok(())
    }

    async fn deleter(&self, caller: &Caller, tenant: &str) -> Result<Deleter, StoreError> {
        if self.administered_by(caller).includes(None).await? {
            return Ok(Deleter::Superuser);
        }
        let admin_roles = self.policies.store().tenant(tenant).await?.unwrap_or_default().admin_roles;
        Ok(Deleter::OfTenant { admin_roles })
    }

    /// Takes a user's credentials and tags away, and marks it as being deleted. Returns its home.
    #[magnetar_common::boxed]
    pub async fn mark_user(&self, caller: &Caller, name: &str) -> Result<NamespaceName, UserError> {
        let known = self.user_for(caller, name).await?;
        let KnownUser { home, user, .. } = &*known;
        let deleter = self.deleter(caller, home.tenant()).await?;
        let marked = |user: &User| {
            deleter.check(user, home.tenant())?;
            let credentials = Secrets::default();
            Ok::<_, UserError>(User { is_being_deleted: true, tags: Vec::new(), credentials, ..user.clone() })
        };
        let mark = |stored: &mut Option<User>| {
            *stored = Some(marked(stored.as_ref().ok_or_else(|| not_found(name))?)?);
            Ok::<_, UserError>(())
        };
        match self.records.change(home, &known.key(), None, mark).await {
            Ok(_) => {}
            // The brokers still accept the last readable version of the user.
            Err(UserError::Store(StoreError::Corrupt { .. })) => {
                if !self.records.repair(home, &known.key(), Some(&marked(user)?)).await? {
                    return Err(StoreError::Contended(format!("user {name:?}")).into());
                }
            }
            Err(error) => return Err(error),
        }
        Ok(home.clone())
    }

    /// Returns the roles of the users that have this home.
    pub async fn roles_at_home(&self, home: &NamespaceName) -> Result<BTreeSet<String>, StoreError> {
        let prefix = format!("{ROUTING}/{home}/{}/", User::KIND);
        if !self.has_copies.load(Ordering::Relaxed)
            || self.policies.store().metadata().scan(&prefix, None, 1).await?.is_empty()
        {
            return Ok(BTreeSet::new());
        }
        self.update_copies().await?;
        Ok(self.records.all::<User>(home)?.iter().flat_map(|user| user.roles_to_end()).collect())
    }

    /// Returns those of the roles that no user keeps. The users that leave must be marked already, or their home must be,
    /// so that at least one of two concurrent deletions sees the other.
    pub async fn ended_roles(&self, leaving: &BTreeSet<String>) -> Result<EndedRoles, StoreError> {
        self.update_copies().await?;
        let names = BTreeSet::from_iter(leaving.iter().map(|role| local_name(role)));
        let mut kept = BTreeSet::new();
        for known in self.users.all() {
            let User { role, is_being_deleted, .. } = &*known.user;
            if !is_being_deleted
                && names.contains(local_name(role))
                && !kept.contains(role)
                && !self.is_doomed(&known.home).await?
            {
                kept.insert(role.clone());
            }
        }
        Ok(EndedRoles::new(leaving, kept))
    }

    /// Waits until the copies of users and rules have every change that was complete before the call.
    async fn update_copies(&self) -> Result<(), StoreError> {
        self.wait_for_copies().await?;
        self.policies.store().metadata().sync_watches(&[&RecordStore::prefix()]).await?;
        let caught_up = within(&self.clock, LOADING_TIMEOUT, self.records.catch_up()).await;
        caught_up.ok_or_else(|| StoreError::Metadata("could not read the users and rules in time".into()))
    }

    /// Returns whether a namespace has a deletion that cannot be withdrawn.
    async fn is_doomed(&self, namespace: &NamespaceName) -> Result<bool, StoreError> {
        let mark = self.policies.store().mark_of(&Target::Namespace(namespace.clone())).await?;
        Ok(mark.is_some_and(|mark| mark.mode == Mode::Forced))
    }

    /// Removes RabbitMQ's permissions of the roles, and the rules that allow them something. Returns whether there were any.
    ///
    /// A rule that denies stays, because it also applies to the tokens, groups and certificates with that name.
    #[magnetar_common::boxed]
    pub async fn remove_rules_of(&self, roles: &EndedRoles, fence: &Op) -> Result<bool, StoreError> {
        let mut keys = Vec::new();
        for namespace in self.namespaces_with_rules() {
            let is_ended = |name: &str| roles.includes_grantee(namespace.tenant(), name);
            for grant in self.pattern_grants(&namespace).await? {
                if is_ended(&grant.principal) {
                    keys.push(key_of::<PatternGrant>(&namespace, &grant.principal));
                }
            }
            for rule in self.rules(&namespace).await? {
                let is_of_role = ![WILDCARD, NOBODY].contains(&rule.principal.as_str());
                if rule.effect == Effect::Allow && is_of_role && is_ended(&rule.principal) {
                    self.keep_reservation(&namespace, &rule).await?;
                    keys.push(key_of::<Rule>(&namespace, &rule.id()));
                }
            }
        }
        for key in &keys {
            self.policies.store().remove(key, fence).await?;
            self.records.refresh(key).await?;
        }
        Ok(!keys.is_empty())
    }

    /// Keeps the transactional ids of a rule from the roles that have only grants, when that rule is removed.
    async fn keep_reservation(&self, namespace: &NamespaceName, rule: &Rule) -> Result<(), StoreError> {
        if !rule.reserves_transactional_ids() {
            return Ok(());
        }
        let kept = Rule { principal: NOBODY.into(), host: None, ..rule.clone() };
        match self.records.set(namespace, &key_of::<Rule>(namespace, &kept.id()), Some(&kept)).await {
            Ok(_) | Err(StoreError::NotFound(_)) => Ok(()),
            Err(_) if self.is_doomed(namespace).await? => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// A caller that may manage the users of a tenant.
enum Deleter {
    Superuser,
    OfTenant { admin_roles: Vec<String> },
}

impl Deleter {
    fn check(&self, user: &User, tenant: &str) -> Result<(), UserError> {
        let Deleter::OfTenant { admin_roles } = self else { return Ok(()) };
        check_controlled(user, tenant, false)?;
        // An administrator could otherwise remove any other, by creating and deleting a user of that name.
        let roles = user.roles_to_end();
        let mut names = roles.iter().filter_map(|role| short_name(role, tenant));
        match names.find(|name| admin_roles.iter().any(|role| role == name)) {
            Some(name) => Err(UserError::Forbidden(format!(
                "only a superuser may delete the user {:?}, because that removes {name:?} from the admin roles of {tenant}",
                user.name
            ))),
            None => Ok(()),
        }
    }
}
