//! Lists, creates and changes users, with a caller's permissions.
//!
//! The administrators of a tenant control the roles that [`tenant_role`] returns. Any other role may have permissions in
//! other tenants, so only a superuser may give it to a user, or change a user that has it. An administrator may
//! still change its own password.

use std::collections::HashMap;
use std::sync::Arc;

use magnetar_common::topic_name::NamespaceName;

use super::directory::KnownUser;
use super::record::{FIRST_USER_MS, PASSWORD_BYTES_MAX, Password, User, check_name, short_name, tenant_role};
use super::reserved_names::{check_not_reserved, reserved_name};
use crate::access::{Access, Caller, Denied, LOADING_TIMEOUT, Permission, user_of};
use crate::cancellation::within;
use crate::namespace::StoreError;
use crate::records::key_of;

#[derive(Debug, thiserror::Error)]
pub enum UserError {
    #[error("{0}")]
    Forbidden(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<Denied> for UserError {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::Forbidden { .. } => UserError::Forbidden(denied.to_string()),
            Denied::Unknown(error) => error.into(),
        }
    }
}

/// The tenants that a caller administers. Each one is looked up once.
pub struct Administered<'a> {
    access: &'a Access,
    caller: &'a Caller,
    known: HashMap<Option<String>, bool>,
}

impl Administered<'_> {
    /// Returns whether the caller administers a tenant, or the whole cluster if that is `None`.
    pub async fn includes(&mut self, tenant: Option<&str>) -> Result<bool, StoreError> {
        let tenant = tenant.map(str::to_owned);
        if let Some(known) = self.known.get(&tenant) {
            return Ok(*known);
        }
        let permission = tenant.clone().map_or(Permission::Superuser, Permission::Administer);
        let is_included = self.access.allows(self.caller, &permission).await?;
        self.known.insert(tenant, is_included);
        Ok(is_included)
    }
}

pub(super) fn not_found(name: &str) -> StoreError {
    StoreError::NotFound(format!("user {name:?}"))
}

impl Access {
    pub fn administered_by<'a>(&'a self, caller: &'a Caller) -> Administered<'a> {
        Administered { access: self, caller, known: HashMap::new() }
    }

    /// Returns the users of the tenants that the caller administers, ordered by their names.
    #[magnetar_common::boxed]
    pub async fn users_for(&self, caller: &Caller) -> Result<Vec<Arc<KnownUser>>, StoreError> {
        self.wait_for_copies().await?;
        let mut administered = self.administered_by(caller);
        let mut users = Vec::new();
        for known in self.users.all() {
            if administered.includes(Some(known.home.tenant())).await? {
                users.push(known);
            }
        }
        Ok(users)
    }

    /// Returns the users of all tenants.
    pub async fn all_users(&self) -> Result<Vec<Arc<KnownUser>>, StoreError> {
        self.wait_for_copies().await?;
        Ok(self.users.all())
    }

    /// Returns a user. Fails with `NotFound` also if the caller does not administer its tenant.
    #[magnetar_common::boxed]
    pub async fn user_for(&self, caller: &Caller, name: &str) -> Result<Arc<KnownUser>, StoreError> {
        self.wait_for_copies().await?;
        let known = self.users.get(name).ok_or_else(|| not_found(name))?;
        if !self.administered_by(caller).includes(Some(known.home.tenant())).await? {
            return Err(not_found(name));
        }
        Ok(known)
    }

    /// Returns the verifiers of a user's password. The same password keeps its verifiers, so that a tool that applies its
    /// input again closes no connection.
    #[magnetar_common::boxed]
    pub async fn password_for(
        &self,
        caller: &Caller,
        name: &str,
        password: &str,
    ) -> Result<Password, StoreError> {
        let known = self.user_for(caller, name).await.ok();
        self.new_password(known.as_deref(), password).await
    }

    /// Derives the verifiers of a new password.
    #[magnetar_common::boxed]
    async fn new_password(&self, known: Option<&KnownUser>, password: &str) -> Result<Password, StoreError> {
        // A login would take such a password for a token, or end it at the zero byte.
        if !(1..=PASSWORD_BYTES_MAX).contains(&password.len())
            || password.starts_with("token:")
            || password.contains('\0')
        {
            return Err(StoreError::Invalid(format!(
                "a password must have 1 to {PASSWORD_BYTES_MAX} bytes and no zero byte, and must not start with token:"
            )));
        }
        let derived = self.users.derive(known, password.as_bytes(), &self.random).await;
        derived.map_err(|error| StoreError::Unplaced(error.to_string()))
    }

    /// Changes a user, or creates it in `home` if it does not exist. Without `home`, the user must exist. Returns whether
    /// it was created. `edit` also learns that, and may run several times.
    #[magnetar_common::boxed]
    pub async fn change_user(
        &self,
        caller: &Caller,
        name: &str,
        home: Option<&NamespaceName>,
        edit: &(dyn Fn(&mut User, bool) -> Result<(), StoreError> + Sync),
    ) -> Result<bool, UserError> {
        let (namespace, may_create) = match (self.user_for(caller, name).await, home) {
            (Ok(known), _) => (known.home.clone(), home == Some(&known.home)),
            (Err(StoreError::NotFound(_)), Some(home)) => {
                self.check(caller, &Permission::Administer(home.tenant().into())).await?;
                check_not_reserved(name, home.tenant()).map_err(StoreError::Invalid)?;
                if self.users.get(name).is_some() {
                    let own = reserved_name(home.tenant(), name);
                    let taken = format!(
                        "a user {name:?} in another tenant (names like {own:?} are reserved for yours)"
                    );
                    return Err(StoreError::Exists(taken).into());
                }
                (home.clone(), true)
            }
            (Err(StoreError::NotFound(_)), None) if user_of(caller) == Some(name) => {
                return Err(UserError::Forbidden(format!(
                    "user {name:?} may not change itself; ask an administrator of its tenant"
                )));
            }
            (Err(error), _) => return Err(error.into()),
        };
        let is_superuser = self.administered_by(caller).includes(None).await?;
        let tenant = namespace.tenant();
        let role = if is_superuser && !self.is_configured_role(name) {
            name.into()
        } else {
            tenant_role(tenant, name)
        };
        let change = |stored: &mut Option<User>| {
            let is_new = stored.is_none();
            if is_new && !may_create {
                return Err(not_found(name).into());
            }
            let user = stored.get_or_insert_with(|| self.new_user(name, &role));
            let before = user.clone();
            let is_own = !is_new && user_of(caller) == Some(name);
            if !is_own {
                check_controlled(user, tenant, is_superuser)?;
            }
            if user.is_being_deleted {
                let reason = format!("user {name:?} is being deleted; retry when the deletion has finished");
                return Err(StoreError::Unplaced(reason).into());
            }
            let is_own_superuser = user_of(caller) == Some(name) && self.is_superuser_role(&user.role);
            let role_before = user.role.clone();
            edit(user, is_new)?;
            if !is_new {
                user.note_former_role(role_before, tenant);
            }
            if is_own_superuser && !self.is_superuser_role(&user.role) {
                let reason = "a superuser cannot give up its own role; another superuser can change it";
                return Err(StoreError::Invalid(reason.into()).into());
            }
            if !(is_own && user.differs_only_in_password(&before)) {
                check_controlled(&before, tenant, is_superuser)?;
                check_controlled(user, tenant, is_superuser)?;
            }
            Ok::<_, UserError>(is_new)
        };
        self.write_user(&namespace, name, &change).await
    }

    pub async fn has_user(&self, name: &str) -> Result<bool, StoreError> {
        self.wait_for_copies().await?;
        Ok(self.users.get(name).is_some())
    }

    /// Returns whether a user of this name exists. Fails if its role is not its name.
    pub async fn has_first_user(&self, name: &str) -> Result<bool, StoreError> {
        self.records.loaded().await;
        match self.users.get(name) {
            Some(known) if known.user.role != name => Err(StoreError::Invalid(format!(
                "the user {name:?} exists and has another role; a superuser must delete it first"
            ))),
            known => Ok(known.is_some()),
        }
    }

    /// Creates a user whose role is its name, unless a user of that name exists. No permission is checked.
    pub async fn create_first_user(&self, name: &str, password: &str) -> Result<bool, UserError> {
        if self.has_first_user(name).await? {
            return Ok(false);
        }
        let password = self.new_password(None, password).await?;
        let change = |stored: &mut Option<User>| {
            let is_new = stored.is_none();
            if is_new {
                let user = User { created_ms: FIRST_USER_MS, ..self.new_user(name, name) };
                stored.insert(user).credentials.set_password(&password);
            }
            Ok(is_new)
        };
        self.write_user(&NamespaceName::default_namespace(), name, &change).await
    }

    fn new_user(&self, name: &str, role: &str) -> User {
        let created_ms = self.clock.unix_ms();
        User {
            name: name.into(),
            role: role.into(),
            former_roles: Default::default(),
            created_ms,
            is_being_deleted: false,
            tags: Default::default(),
            credentials: Default::default(),
        }
    }

    /// Stores the user that `change` leaves, and returns the result of `change`.
    async fn write_user(
        &self,
        home: &NamespaceName,
        name: &str,
        change: &(dyn Fn(&mut Option<User>) -> Result<bool, UserError> + Sync),
    ) -> Result<bool, UserError> {
        check_name(name).map_err(StoreError::Invalid)?;
        self.check_may_store(home, "a stored user")?;
        let key = key_of::<User>(home, name);
        let mut is_new = false;
        let checked = |stored: &mut Option<User>| {
            let keys_before =
                stored.as_ref().map(|user| user.credentials.access_keys.clone()).unwrap_or_default();
            is_new = change(stored)?;
            let Some(user) = stored else { return Ok::<_, UserError>(()) };
            user.check().map_err(StoreError::Invalid)?;
            for access_key in user.credentials.access_keys.keys() {
                if !keys_before.contains_key(access_key) {
                    check_not_reserved(access_key, home.tenant()).map_err(StoreError::Invalid)?;
                }
                if self.users.owner_of_key(access_key).is_some_and(|owner| owner.user.name != name) {
                    return Err(StoreError::Exists(format!("the access key {access_key:?}")).into());
                }
            }
            Ok(())
        };
        let caught_up = self.records.caught_up_with(&key);
        self.records.change(home, &key, None, checked).await?;
        if !is_new {
            return Ok(false);
        }
        // Another broker may have created the same name in another namespace a moment earlier. The later one withdraws.
        if !matches!(within(&self.clock, LOADING_TIMEOUT, caught_up).await, Some(Ok(()))) {
            self.records.set::<User>(home, &key, None).await?;
            return Err(
                StoreError::Metadata("could not check in time that the user's name is free".into()).into()
            );
        }
        if self.users.has_namesake(name, home) {
            self.records.set::<User>(home, &key, None).await?;
            return Err(StoreError::Exists(format!("user {name:?}")).into());
        }
        Ok(true)
    }
}

pub(super) fn check_controlled(user: &User, tenant: &str, is_superuser: bool) -> Result<(), UserError> {
    if is_superuser || short_name(&user.role, tenant).is_some() {
        return Ok(());
    }
    Err(UserError::Forbidden(format!(
        "only a superuser may manage a user with the role {:?}; the administrators of {tenant} control the roles that \
         start with {}",
        user.role,
        tenant_role(tenant, "")
    )))
}

impl Access {
    pub(super) fn is_superuser_role(&self, name: &str) -> bool {
        let roles = self.authenticator.as_ref().map(|authenticator| authenticator.roles());
        roles.is_some_and(|roles| roles.superusers.iter().any(|role| role == name))
    }

    /// Returns whether the broker's configuration gives a role any permission.
    fn is_configured_role(&self, name: &str) -> bool {
        let Some(roles) = self.authenticator.as_ref().map(|authenticator| authenticator.roles()) else {
            return false;
        };
        roles.superusers.iter().chain(&roles.proxies).chain(&roles.metrics).any(|role| role == name)
    }
}
