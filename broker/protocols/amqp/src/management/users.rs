//! Shows and changes the stored users and their permissions in RabbitMQ's terms. No answer has a password's hash.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_broker_metadata::access::rules::PatternGrant;
use magnetar_broker_metadata::access::user_of;
use magnetar_broker_metadata::access::users::{ADMINISTRATOR, ImportedHash, User, check_name};
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::records::key_of;
use serde::Deserialize;
use serde_json::{Value, json};

use super::administration::{deleted, missing};
use super::listing::Listing;
use super::{Answer, Answered, Call};
use crate::exception::{Code, Exception};
use crate::host::Host;

/// Stands for a password's hash in a response, so that a tool that writes the user back keeps the password.
const REDACTED_HASH: &str = "redacted";

/// A user in a request or in a file of definitions. What it leaves out stays as it is.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct DescribedUser {
    pub(super) name: String,
    /// The value is not a string only by mistake. The parser's error for a wrong type would quote it.
    password: Value,
    /// In a file, an empty hash leaves the password as it is, because every export has one.
    password_hash: Option<String>,
    /// A list, or one string with commas.
    tags: Value,
    /// Maximum numbers of connections and channels. A negative one means no limit.
    limits: Value,
}

#[derive(Deserialize)]
pub(super) struct DescribedPermission {
    #[serde(default)]
    pub(super) user: String,
    pub(super) vhost: Option<String>,
    configure: String,
    write: String,
    read: String,
}

/// Reads a list of tags, or one string with commas. The tags keep their order, because tools compare the list that they read back.
pub(super) fn tags_of(given: &Value) -> Option<Vec<String>> {
    let tags = match given {
        Value::String(text) => Vec::from_iter(text.split(',')),
        Value::Array(items) => Vec::from_iter(items.iter().filter_map(Value::as_str)),
        _ => return None,
    };
    let mut seen = BTreeSet::new();
    Some(
        tags.into_iter()
            .map(str::trim)
            .filter(|tag| !tag.is_empty() && seen.insert(*tag))
            .map(str::to_owned)
            .collect(),
    )
}

impl DescribedUser {
    /// Lets an empty hash remove the password, which is how RabbitMQ's tools lock a user out.
    pub(super) fn clearing_password_on_empty_hash(mut self) -> Self {
        if self.password.is_null() && self.password_hash.as_deref() == Some("") {
            self.password = Value::from("");
        }
        self
    }

    pub(super) fn has_limits(&self) -> bool {
        self.limits.as_object().is_some_and(|limits| limits.values().any(Value::is_u64))
    }

    fn new_hash(&self) -> Option<&str> {
        self.password_hash.as_deref().filter(|hash| !hash.is_empty() && *hash != REDACTED_HASH)
    }

    pub(super) fn check(&self, name: &str) -> Result<(), Exception> {
        let invalid =
            |reason: &str| Code::PreconditionFailed.because(format_args!("user '{name}': {reason}"));
        check_name(name).map_err(|reason| invalid(&reason))?;
        if !self.password.is_null() && !self.password.is_string() {
            return Err(invalid("the password must be a string"));
        }
        if self.new_hash().is_some_and(|hash| ImportedHash::new(hash).is_none()) {
            return Err(invalid("the password_hash must use SHA-256 or SHA-512; give a password instead"));
        }
        Ok(())
    }

    fn tags(&self) -> Option<Vec<String>> {
        tags_of(&self.tags)
    }
}

impl DescribedPermission {
    pub(super) fn grant_to(&self, role: &str) -> PatternGrant {
        PatternGrant {
            principal: role.into(),
            configure: self.configure.clone(),
            write: self.write.clone(),
            read: self.read.clone(),
        }
    }
}

fn user_view(user: &User, shown_hash: &str) -> Value {
    let hash = if user.credentials.has_password() { shown_hash } else { "" };
    json!({
        "name": user.name, "tags": user.tags, "limits": {},
        "password_hash": hash, "hashing_algorithm": "rabbit_password_hashing_sha256",
    })
}

fn permission_view(host: &Host, user: &str, grant: &PatternGrant) -> Value {
    json!({ "user": user, "vhost": host.name(), "configure": grant.configure, "write": grant.write, "read": grant.read })
}

impl Call {
    pub(super) async fn whoami(&self) -> Answered {
        let mut stored = None;
        if let Some(name) = user_of(&self.caller) {
            stored = self.amqp.service.records.get::<User>(&key_of::<User>(&self.home, name))?;
        }
        let mut tags = stored.as_ref().map(|user| user.tags.clone()).unwrap_or_default();
        if self.administers(self.home.tenant()).await? {
            if !tags.iter().any(|tag| tag == ADMINISTRATOR) {
                tags.push(ADMINISTRATOR.into());
            }
        } else if tags.is_empty() {
            tags.push("management".into());
        }
        let name = user_of(&self.caller).or(self.caller.principal()).unwrap_or("guest");
        Ok(Answer::Json(json!({ "name": name, "tags": tags, "is_internal_user": stored.is_some() })))
    }

    /// Lists the users for a file of definitions, where an empty hash keeps the password.
    pub(super) async fn push_users(&self, listing: &mut Listing) -> Result<(), Exception> {
        for known in self.amqp.service.access.users_for(&self.caller).await? {
            listing.push(&user_view(&known.user, "")).await?;
        }
        Ok(())
    }

    pub(super) async fn list_users(&self) -> Answered {
        let mut rows = self.rows(&[])?;
        for known in self.amqp.service.access.users_for(&self.caller).await? {
            rows.push(user_view(&known.user, REDACTED_HASH)).await?;
        }
        rows.finish().await
    }

    pub(super) async fn set_user(&self, name: &str) -> Answered {
        self.check_administrator().await?;
        let user = self.json::<DescribedUser>()?.clearing_password_on_empty_hash();
        Ok(Answer::Done { is_created: self.put_user(name, &user).await? })
    }

    pub(super) async fn delete_user(&self, name: &str) -> Answered {
        self.check_administrator().await?;
        self.amqp.service.deletions.delete_user(&self.caller, name).await?;
        Ok(Answer::Done { is_created: false })
    }

    pub(super) async fn show_user(&self, name: &str) -> Answered {
        self.check_administrator().await?;
        Ok(Answer::Json(user_view(
            &self.amqp.service.access.user_for(&self.caller, name).await?.user,
            REDACTED_HASH,
        )))
    }

    /// Creates or changes a user, and returns whether it is new.
    pub(super) async fn put_user(&self, name: &str, described: &DescribedUser) -> Result<bool, Exception> {
        described.check(name)?;
        let service = &self.amqp.service;
        let mut password = None;
        if let Some(text) = described.password.as_str().filter(|text| !text.is_empty()) {
            password = Some(service.access.password_for(&self.caller, name, text).await?);
        }
        let hash = described.new_hash();
        let edit = |user: &mut User, _| {
            if let Some(password) = &password {
                user.credentials.set_password(password);
            } else if hash.is_some() || described.password.is_string() {
                user.credentials.scram.clear();
                user.credentials.imported = hash.and_then(ImportedHash::new);
            }
            if let Some(tags) = described.tags() {
                user.tags = tags;
            }
            Ok(())
        };
        Ok(service.change_user(&self.caller, name, Some(&self.home), &edit).await?)
    }

    /// Returns the role of a user, or `None` if the caller knows no such user.
    pub(super) async fn role_of(&self, user: &str) -> Result<Option<String>, Exception> {
        match self.amqp.service.access.user_for(&self.caller, user).await {
            Err(StoreError::NotFound(_)) => Ok(None),
            known => Ok(Some(known?.user.role.clone())),
        }
    }

    /// Lists the permissions in some virtual hosts. Those of a role that no user has are listed under the role's name.
    pub(super) async fn push_permissions(
        &self,
        listing: &mut Listing,
        hosts: &[Host],
        only: Option<&str>,
    ) -> Result<(), Exception> {
        let users = self.amqp.service.access.users_for(&self.caller).await?;
        let mut by_role = BTreeMap::<&str, Vec<&str>>::new();
        for known in &users {
            by_role.entry(&known.user.role).or_default().push(&known.user.name);
        }
        for host in hosts {
            for grant in self.amqp.service.access.pattern_grants(&host.namespace).await? {
                let role = grant.principal.as_str();
                for name in by_role.get(role).cloned().unwrap_or_else(|| vec![role]) {
                    if only.is_none_or(|only| only == name) {
                        listing.push(&permission_view(host, name, &grant)).await?;
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) async fn list_permissions(&self, host: Option<&str>, user: Option<&str>) -> Answered {
        if let Some(user) = user {
            self.show_user(user).await?;
        }
        let hosts = self.all_administered(host).await?;
        let mut listing = self.listing(&hosts, "[");
        self.push_permissions(&mut listing, &hosts, user).await?;
        listing.write("]");
        Ok(Answer::Listed(listing))
    }

    /// Returns an empty list, because Magnetar has no topic permissions. Ansible reads them for every user.
    pub(super) async fn list_topic_permissions(&self, host: Option<&str>, user: Option<&str>) -> Answered {
        if let Some(user) = user {
            self.show_user(user).await?;
        }
        if let Some(host) = host {
            self.administered(host).await?;
        }
        Ok(Answer::Json(json!([])))
    }

    pub(super) async fn show_permission(&self, host: &str, user: &str) -> Answered {
        let host = self.administered(host).await?;
        let role = self.role_of(user).await?.unwrap_or_else(|| user.into());
        let grants = self.amqp.service.access.pattern_grants(&host.namespace).await?;
        let grant = grants
            .iter()
            .find(|grant| grant.principal == role)
            .ok_or_else(|| missing("permissions of", user))?;
        Ok(Answer::Json(permission_view(&host, user, grant)))
    }

    /// Replaces a user's permissions in a virtual host that the caller administers, and returns whether it had none.
    pub(super) async fn put_permission(
        &self,
        host: &Host,
        user: &str,
        described: &DescribedPermission,
    ) -> Result<bool, Exception> {
        let role = self.role_of(user).await?;
        let role = role.ok_or_else(|| Code::PreconditionFailed.because(format_args!("no user '{user}'")))?;
        Ok(self.amqp.service.set_pattern_grant(&host.namespace, &described.grant_to(&role)).await?)
    }

    pub(super) async fn set_permission(&self, host: &str, user: &str) -> Answered {
        let host = self.administered(host).await?;
        Ok(Answer::Done { is_created: self.put_permission(&host, user, &self.json()?).await? })
    }

    pub(super) async fn delete_permission(&self, host: &str, user: &str) -> Answered {
        let host = self.administered(host).await?;
        let role = self.role_of(user).await?.unwrap_or_else(|| user.into());
        deleted(self.amqp.service.remove_pattern_grant(&host.namespace, &role).await?, "permissions of", user)
    }
}
