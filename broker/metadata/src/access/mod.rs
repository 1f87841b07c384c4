//! Authenticates callers and checks whether they have a [`Permission`]. Access is denied by default.
//!
//! Protocol handlers use this module through a session, which also repeats the checks while a connection is
//! open. This module must never depend on protocol commands or HTTP paths.

pub mod audit;
mod caller;
mod decision;
mod deletion;
mod login;
pub mod origins;
mod permission;
mod refusals;
pub mod rules;
pub mod scram;
mod stored_caller;
mod throttle;
pub mod users;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magnetar_broker_topic::policies::{Grants, NOBODY};
use magnetar_common::Environment;
use magnetar_common::clock::SharedClock;
use magnetar_common::identity::{Authenticator, RecentFailures};
use magnetar_common::net::tls::Subject;
use magnetar_common::random::SharedRandom;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::api;

use self::caller::Party;
pub use self::caller::original_details;
pub use self::caller::{Caller, ORIGINAL_DETAILS, home_of, subject_of, user_of};
use self::decision::Judge;
pub use self::decision::{Reason, Verdict};
pub use self::login::{Attempt, Login};
pub use self::permission::{Object, Otherwise, Permission, REPLICATION, Scope, Subscriptions};
pub use self::refusals::Refusal;
use self::rules::{Operation, RuleIndex};
pub use self::stored_caller::{LostAccess, StoredCaller};
use self::users::{Directory, is_tenant_role, short_name};
use crate::cancellation::within;
use crate::config::BrokerConfig;
use crate::namespace::StoreError;
use crate::policies::PolicyCache;
use crate::principals::PrincipalRules;
use crate::records::{Record, RecordStore, RecordType, kind_of};
use crate::schemas::SchemaRegistry;

/// Time for which a login or a check waits while a starting broker reads the users and the rules.
const LOADING_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum Denied {
    #[error("role {role:?} may not {permission}")]
    Forbidden { role: String, permission: Box<Permission> },
    /// The grants could not be read, so the request is neither allowed nor forbidden.
    #[error(transparent)]
    Unknown(#[from] StoreError),
}

/// The broker's authenticator and permission checker, with the stored users and rules.
#[derive(magnetar_common::ThreadSafe)]
pub struct Access {
    authenticator: Option<Authenticator>,
    tls_required: bool,
    has_password_file: bool,
    /// The claim of a verified token that lists further roles.
    groups_claim: Option<String>,
    principal_rules: PrincipalRules,
    accepts_certificates: bool,
    verifies_tokens: bool,
    policies: PolicyCache,
    records: Arc<RecordStore>,
    clock: SharedClock,
    random: SharedRandom,
    users: Arc<Directory>,
    rules: Arc<RuleIndex>,
    /// Whether anything copies the users and the rules. A service that a program has assembled itself has none.
    has_copies: AtomicBool,
    throttle: throttle::Throttle,
    /// The names and wrong passwords whose results clients have learnt.
    guesses: RecentFailures,
    refusals: refusals::Recent,
}

impl Access {
    pub fn new(
        authenticator: Option<Authenticator>,
        config: &BrokerConfig,
        policies: PolicyCache,
        records: Arc<RecordStore>,
        environment: &Environment,
    ) -> Self {
        let verifies_tokens = config.auth.as_ref().is_some_and(|auth| auth.tokens.is_some());
        Self {
            authenticator,
            tls_required: config.tls.as_ref().is_some_and(|tls| tls.required),
            has_password_file: config.auth.as_ref().is_none_or(|auth| auth.passwords.is_some()),
            groups_claim: config.groups_claim.clone().filter(|_| verifies_tokens),
            principal_rules: config.principal_rules.clone(),
            accepts_certificates: config.auth.as_ref().is_some_and(|auth| auth.certificates),
            verifies_tokens,
            policies,
            records,
            clock: Arc::clone(&environment.clock),
            random: Arc::clone(&environment.random),
            users: Arc::default(),
            rules: Arc::default(),
            has_copies: AtomicBool::new(false),
            throttle: Default::default(),
            guesses: Default::default(),
            refusals: Default::default(),
        }
    }

    /// Declares the records of users and rules. From now on, logins and checks wait until the record store has read them.
    pub fn record_types(&self) -> Vec<RecordType> {
        self.has_copies.store(true, Ordering::Relaxed);
        let changes = self.policies.changes();
        let mut types = self.rules.record_types(changes);
        types.push(self.users.record_type(changes));
        types
    }

    /// Returns whether the broker is still reading its first copies of the stored records.
    pub fn is_loading(&self) -> bool {
        !self.records.loaded.is_triggered() && self.has_copies.load(Ordering::Relaxed)
    }

    async fn wait_for_copies(&self) -> Result<(), StoreError> {
        if !self.is_loading() {
            return Ok(());
        }
        let loaded = Box::pin(within(&self.clock, LOADING_TIMEOUT, self.records.loaded.triggered())).await;
        loaded.ok_or_else(|| StoreError::Metadata("the broker has not read the users and rules yet".into()))
    }

    /// Returns whether authentication is enabled. If it is not, every client has all permissions.
    pub fn is_on(&self) -> bool {
        self.authenticator.is_some()
    }

    pub fn requires_tls(&self) -> bool {
        self.tls_required
    }

    /// Returns whether the role for which a request is made is a superuser.
    pub fn is_superuser(&self, caller: &Caller) -> bool {
        self.is_superuser_party(caller.party())
    }

    fn is_superuser_party(&self, party: &Party) -> bool {
        let Some(authenticator) = &self.authenticator else { return false };
        party.roles().any(|role| authenticator.roles().superusers.contains(role))
    }

    /// Checks that the caller has the permission. For a proxied request, both the proxy's role and the
    /// original principal need it. Cancel-safe.
    pub async fn check(&self, caller: &Caller, permission: &Permission) -> Result<(), Denied> {
        self.check_with(caller, permission, None).await
    }

    /// Works like [`Self::check`], with these grants of the permission's namespace instead of the current ones.
    pub async fn check_with(
        &self,
        caller: &Caller,
        permission: &Permission,
        grants: Option<&Arc<Grants>>,
    ) -> Result<(), Denied> {
        check_not_internal(caller, permission)?;
        let Some((party, verdict)) = self.first_refusal(caller, permission, grants).await? else {
            return Ok(());
        };
        self.refusals.add(party, permission, &verdict, self.clock.unix_ms());
        Err(Denied::Forbidden { role: party.role.clone(), permission: permission.clone().into() })
    }

    /// Works like [`Self::check`], for a question whose negative answer is no refusal, such as the filter of a list.
    pub async fn allows(&self, caller: &Caller, permission: &Permission) -> Result<bool, StoreError> {
        Ok(permission.internal_topic().is_none()
            && self.first_refusal(caller, permission, None).await?.is_none())
    }

    async fn first_refusal<'a>(
        &self,
        caller: &'a Caller,
        permission: &Permission,
        grants: Option<&Arc<Grants>>,
    ) -> Result<Option<(&'a Party, Verdict)>, StoreError> {
        if !self.is_on() {
            return Ok(None);
        }
        for party in caller.original.iter().chain([&caller.direct]) {
            let verdict = self.decide(party, permission, grants).await?;
            if !verdict.is_allowed() {
                return Ok(Some((party, verdict)));
            }
        }
        Ok(None)
    }

    /// Returns whether a tenant's grants and rules mean one of its users by this name.
    pub fn is_user_name_in(&self, tenant: &str, name: &str) -> bool {
        self.users.is_name_in_tenant(tenant, name)
    }

    /// Returns the decision for a role, which has further roles from its token and connects from `host`. The subject of a
    /// certificate stands for a client with that certificate.
    pub async fn explain(
        &self,
        role: &str,
        groups: Vec<String>,
        host: Option<std::net::IpAddr>,
        permission: &Permission,
    ) -> Result<Verdict, StoreError> {
        if permission.internal_topic().is_some() {
            return Ok(Verdict::Undecided);
        }
        let mut party = Party { role: role.to_owned(), groups, host, ..Party::default() };
        if let Some(subject) = Subject::parse(role).filter(|_| self.accepts_certificates)
            && let Some(role) = self.principal_rules.role_of(&subject)
        {
            party.role = role;
            party.set_subject(&subject);
        }
        self.decide(&party, permission, None).await
    }

    async fn decide(
        &self,
        party: &Party,
        permission: &Permission,
        grants: Option<&Arc<Grants>>,
    ) -> Result<Verdict, StoreError> {
        let Some(authenticator) = &self.authenticator else {
            return Ok(Verdict::Allowed(Reason::AuthenticationIsOff));
        };
        if self.is_superuser_party(party) {
            return Ok(Verdict::Allowed(Reason::Superuser));
        }
        let Some(tenant) = permission.tenant() else {
            let reads_metrics = party.roles().any(|role| authenticator.roles().metrics.contains(role));
            return Ok(Verdict::allowed_if(
                *permission == Permission::Metrics && reads_metrics,
                Reason::Grant,
            ));
        };
        self.wait_for_copies().await?;
        let mut names = Vec::from_iter(party.roles().map(String::as_str));
        names.extend(short_name(&party.role, tenant));
        names.retain(|name| *name != NOBODY);
        let is_administrator = |listed: &[String]| {
            listed.iter().any(|role| names.contains(&role.as_str()))
                || self.users.is_administrator(tenant, &party.role)
        };
        let Some(namespace) = permission.namespace() else {
            let tenant = self.policies.store().tenant(tenant).await?;
            let is_allowed = tenant.is_some_and(|tenant| is_administrator(&tenant.admin_roles));
            return Ok(Verdict::allowed_if(is_allowed, Reason::Administrator));
        };
        let grants = match grants {
            Some(grants) => Arc::clone(grants),
            None => self.policies.grants(namespace).await?,
        };
        if is_administrator(&grants.administrators) {
            return Ok(Verdict::Allowed(Reason::Administrator));
        }
        names.extend(party.subjects.iter().map(String::as_str));
        // The name of one of the tenant's users means that user, and not the role of the same name outside the tenant.
        let own_name = short_name(&party.role, tenant);
        let mut own_names = names.clone();
        own_names.retain(|name| Some(*name) == own_name || !self.is_user_name_in(tenant, name));
        // Any tenant can create users, so a rule that allows something to all does not mean those of other tenants.
        let is_foreign = own_name.is_none() && is_tenant_role(&party.role);
        let by_rules = |lookalikes: &[String]| {
            self.rules.read(namespace, |rules| {
                rules.check_readable()?;
                let judge = |names: &[&str]| {
                    Judge { names, is_foreign, host: party.host, grants: &grants, rules, lookalikes }
                        .decide(permission)
                };
                // A rule that denies a name still means all of its bearers, so that a new user widens nobody's access.
                let verdict = judge(&names);
                Ok(if verdict.is_allowed() && own_names.len() < names.len() {
                    judge(&own_names)
                } else {
                    verdict
                })
            })
        };
        match (by_rules(&[])?, permission.on_messages()) {
            (Verdict::OriginDeniedBy(_), Some((topic, _))) => {
                by_rules(&origins::lookalikes(self.policies.store(), topic).await?)
            }
            (verdict, _) => Ok(verdict),
        }
    }

    /// Checks that a producer may use a schema. A rule that denies writing still lets it use the stored versions.
    #[magnetar_common::boxed]
    pub async fn check_producer_schema(
        &self,
        schemas: &SchemaRegistry,
        caller: &Caller,
        topic: &TopicName,
        schema: &api::Schema,
    ) -> Result<(), Denied> {
        let permission = Object::Schema(topic.clone()).needs(Operation::Write, Otherwise::Allow);
        if self.allows(caller, &permission).await? || schemas.find(topic, schema).await?.is_some() {
            return Ok(());
        }
        self.check(caller, &permission).await
    }
}

/// Returns whether a key is that of a user, a rule or one of RabbitMQ's permissions.
pub fn is_access_key(key: &str) -> bool {
    kind_of(key)
        .is_some_and(|kind| [users::User::KIND, rules::Rule::KIND, rules::PatternGrant::KIND].contains(&kind))
}

/// Fails for a permission to write or read an internal topic. This is the only check if authentication is disabled.
pub(crate) fn check_not_internal(caller: &Caller, permission: &Permission) -> Result<(), Denied> {
    if permission.internal_topic().is_some() {
        let role = caller.principal().unwrap_or("anonymous").to_owned();
        return Err(Denied::Forbidden { role, permission: permission.clone().into() });
    }
    Ok(())
}
