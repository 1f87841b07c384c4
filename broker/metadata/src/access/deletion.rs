//! Checks that the deletion of a tenant or a namespace removes nothing that its caller may not remove directly.

use super::users::UserError;
use super::{Access, Caller, Permission};
use crate::namespace::{PoolChoice, PoolHolder, StoreError, Target};

impl Access {
    /// Fails if the deletion would take a user or a choice of pools with it that the caller may not remove. The caller's
    /// permission for the target itself has been checked.
    pub async fn check_may_delete(&self, caller: &Caller, target: &Target) -> Result<(), UserError> {
        self.check_may_delete_homes(caller, target).await?;
        self.check_may_delete_pools(caller, target).await
    }

    /// Fails unless the caller is a superuser, if the target is a namespace that names a pool. A new namespace of that
    /// name would be in its tenant's pools.
    pub async fn check_may_delete_pools(&self, caller: &Caller, target: &Target) -> Result<(), UserError> {
        let Target::Namespace(namespace) = target else { return Ok(()) };
        if self.allows(caller, &Permission::Superuser).await? {
            return Ok(());
        }
        let holder = PoolHolder::Namespace(namespace.clone());
        match self.policies.store().pool_choice(&holder).await {
            Ok(choice) if choice != PoolChoice::default() => Err(UserError::Forbidden(format!(
                "a superuser has chosen a pool for namespace {namespace}, so only a superuser may delete it"
            ))),
            Ok(_) | Err(StoreError::NotFound(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
