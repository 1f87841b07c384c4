//! Lists, adds and removes rules. The caller of each function has checked the permission to do so.

use std::sync::Arc;

use magnetar_common::net::tls::Subject;
use magnetar_common::topic_name::NamespaceName;

use super::patterns::PatternGrant;
use super::rule::Rule;
use crate::access::Access;
use crate::access::users::short_name;
use crate::namespace::{SYSTEM_TENANT, StoreError};
use crate::records::{Record, key_of};

impl Access {
    /// Returns this broker's copies of a namespace's rules, ordered by their resource types and names.
    pub async fn rules(&self, namespace: &NamespaceName) -> Result<Vec<Arc<Rule>>, StoreError> {
        self.wait_for_copies().await?;
        Ok(self.rules.read(namespace, |rules| rules.all()))
    }

    /// Returns this broker's copies of RabbitMQ's permissions in a namespace, ordered by their roles.
    pub async fn pattern_grants(
        &self,
        namespace: &NamespaceName,
    ) -> Result<Vec<Arc<PatternGrant>>, StoreError> {
        self.wait_for_copies().await?;
        let mut grants = self.rules.read(namespace, |rules| Vec::from_iter(rules.pattern_grants().cloned()));
        grants.sort_unstable_by(|one, other| one.principal.cmp(&other.principal));
        Ok(grants)
    }

    /// Returns the namespaces that have a rule or one of RabbitMQ's permissions.
    pub(in crate::access) fn namespaces_with_rules(&self) -> Vec<NamespaceName> {
        self.rules.namespaces()
    }

    /// Stores a rule. Returns false if it exists.
    #[magnetar_common::boxed]
    pub async fn add_rule(&self, namespace: &NamespaceName, rule: &Rule) -> Result<bool, StoreError> {
        rule.check().and_then(|()| rule.check_client()).map_err(StoreError::Invalid)?;
        // An identity provider may name its users or groups as a directory does, in lower case.
        let may_be_of_token = self.verifies_tokens && !rule.principal.contains("CN");
        if self.accepts_certificates && !may_be_of_token && Subject::is_misspelt(&rule.principal) {
            return Err(StoreError::Invalid(
                "no certificate has a subject in this notation; write it as Kafka does, such as CN=ann,O=Acme, \
                 or name the certificate's role"
                    .into(),
            ));
        }
        self.check_may_store(namespace, "an access rule")?;
        self.records.set(namespace, &key_of::<Rule>(namespace, &rule.id()), Some(rule)).await
    }

    /// Deletes a rule, even if it is unreadable. Returns false if it does not exist.
    #[magnetar_common::boxed]
    pub async fn remove_rule(&self, namespace: &NamespaceName, id: &str) -> Result<bool, StoreError> {
        self.remove_access_record::<Rule>(namespace, id).await
    }

    /// Deletes a record, even if it is unreadable. Returns false if it does not exist.
    pub(in crate::access) async fn remove_access_record<T: Record>(
        &self,
        namespace: &NamespaceName,
        name: &str,
    ) -> Result<bool, StoreError> {
        let key = key_of::<T>(namespace, name);
        match self.records.set::<T>(namespace, &key, None).await {
            Err(StoreError::Corrupt { .. }) => {
                self.records.delete(std::slice::from_ref(&key)).await?;
                self.records.refresh(&key).await.map(|()| true)
            }
            removed => removed,
        }
    }

    /// Replaces a role's RabbitMQ permissions. Returns whether it had none.
    #[magnetar_common::boxed]
    pub async fn set_pattern_grant(
        &self,
        namespace: &NamespaceName,
        grant: &PatternGrant,
    ) -> Result<bool, StoreError> {
        grant.check().map_err(StoreError::Invalid)?;
        self.check_may_store(namespace, "a RabbitMQ permission")?;
        let key = key_of::<PatternGrant>(namespace, &grant.principal);
        let is_new = self.records.read::<PatternGrant>(&key).await?.is_none();
        self.records.set(namespace, &key, Some(grant)).await?;
        let had_other = self.remove_pattern_grant_of_short_name(namespace, &grant.principal).await?;
        Ok(is_new && !had_other)
    }

    /// Deletes a role's RabbitMQ permissions. Returns false if it has none.
    #[magnetar_common::boxed]
    pub async fn remove_pattern_grant(
        &self,
        namespace: &NamespaceName,
        principal: &str,
    ) -> Result<bool, StoreError> {
        let had_other = self.remove_pattern_grant_of_short_name(namespace, principal).await?;
        Ok(self.remove_access_record::<PatternGrant>(namespace, principal).await? || had_other)
    }

    /// Deletes the permissions under `NAME` that apply to the tenant's user with the role `tenant:TENANT/NAME`.
    async fn remove_pattern_grant_of_short_name(
        &self,
        namespace: &NamespaceName,
        role: &str,
    ) -> Result<bool, StoreError> {
        let tenant = namespace.tenant();
        let Some(name) = short_name(role, tenant).filter(|name| self.is_user_name_in(tenant, name)) else {
            return Ok(false);
        };
        self.remove_access_record::<PatternGrant>(namespace, name).await
    }

    /// Checks that users, rules and policies can be stored in a namespace.
    pub fn check_may_store(&self, namespace: &NamespaceName, feature: &str) -> Result<(), StoreError> {
        if namespace.tenant() == SYSTEM_TENANT {
            return Err(StoreError::Invalid(format!(
                "{feature} cannot be stored in the brokers' own tenant"
            )));
        }
        Ok(())
    }
}
