//! Changes users, rules and RabbitMQ's permissions, and returns once every broker has the change.
//!
//! Other crates can change rules and permissions only through these functions. A client may use the result at any broker as
//! soon as it has the response.

use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::access::rules::{PatternGrant, Rule};
use magnetar_broker_metadata::access::users::{User, UserError};
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::topic_name::NamespaceName;

use super::Node;

impl Node {
    /// Works like [`Access::change_user`](magnetar_broker_metadata::access::Access::change_user).
    #[magnetar_common::boxed]
    pub async fn change_user(
        &self,
        caller: &Caller,
        name: &str,
        home: Option<&NamespaceName>,
        edit: &(dyn Fn(&mut User, bool) -> Result<(), StoreError> + Sync),
    ) -> Result<bool, UserError> {
        let is_created = self.access.change_user(caller, name, home, edit).await?;
        self.confirm_records().await?;
        Ok(is_created)
    }

    /// Stores a rule. Returns false if it exists.
    #[magnetar_common::boxed]
    pub async fn add_rule(&self, namespace: &NamespaceName, rule: &Rule) -> Result<bool, StoreError> {
        let is_new = self.access.add_rule(namespace, rule).await?;
        self.confirm_records().await?;
        Ok(is_new)
    }

    /// Deletes a rule. Returns false if it does not exist.
    #[magnetar_common::boxed]
    pub async fn remove_rule(&self, namespace: &NamespaceName, id: &str) -> Result<bool, StoreError> {
        let has_existed = self.access.remove_rule(namespace, id).await?;
        self.confirm_records().await?;
        Ok(has_existed)
    }

    /// Replaces a role's RabbitMQ permissions. Returns whether it had none.
    #[magnetar_common::boxed]
    pub async fn set_pattern_grant(
        &self,
        namespace: &NamespaceName,
        grant: &PatternGrant,
    ) -> Result<bool, StoreError> {
        let is_new = self.access.set_pattern_grant(namespace, grant).await?;
        self.confirm_records().await?;
        Ok(is_new)
    }

    /// Deletes a role's RabbitMQ permissions. Returns false if it has none.
    #[magnetar_common::boxed]
    pub async fn remove_pattern_grant(
        &self,
        namespace: &NamespaceName,
        role: &str,
    ) -> Result<bool, StoreError> {
        let has_existed = self.access.remove_pattern_grant(namespace, role).await?;
        self.confirm_records().await?;
        Ok(has_existed)
    }
}
