//! Checks the permissions of a client that is no longer connected, for work that the brokers do later on its behalf.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::caller::Party;
use super::users::{User, is_tenant_role};
use super::{Access, Caller, Permission, Verdict};
use crate::namespace::StoreError;
use crate::records::key_of;

/// The facts of a login on which its permissions depend. They contain no secret, and are part of stored formats.
///
/// No broker can ask an identity provider about a client later, so a token keeps the groups that it has listed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoredCaller {
    role: String,
    groups: Vec<String>,
    subjects: Vec<String>,
    host: Option<IpAddr>,
    source: Source,
}

/// The source of a login's role.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
enum Source {
    /// A stored user, with the key of its record.
    User { name: String, key: String, created_ms: u64 },
    /// A token, a certificate or the password file.
    External,
    /// Only the role is known, and that it was used at this time in ms since 1970.
    Unknown(u64),
}

/// The reason why the brokers must not act for a [`StoredCaller`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LostAccess {
    Unauthenticated,
    UserDeleted { name: String },
    Forbidden { role: String, permission: Box<Permission>, verdict: Verdict },
}

impl fmt::Display for LostAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unauthenticated => f.write_str("the client had no role, because authentication was off"),
            Self::UserDeleted { name } => write!(f, "the user {name:?} was deleted"),
            Self::Forbidden { role, permission, verdict } => {
                write!(f, "role {role:?} may not {}: {verdict}", permission.action())
            }
        }
    }
}

impl StoredCaller {
    pub fn of(caller: &Caller) -> StoredCaller {
        let Party { role, groups, subjects, host, user } = caller.party().clone();
        let source = user.map_or(Source::External, |user| Source::User {
            key: key_of::<User>(&user.home, &user.name),
            name: user.name,
            created_ms: user.created_ms,
        });
        StoredCaller { role, groups, subjects, host, source }
    }

    /// Returns a client of which only the role was stored, at `used_ms`.
    pub fn of_role(role: Option<&str>, used_ms: u64) -> StoredCaller {
        StoredCaller {
            role: role.unwrap_or_default().to_owned(),
            groups: Vec::new(),
            subjects: Vec::new(),
            host: None,
            source: Source::Unknown(used_ms),
        }
    }

    /// Returns the role at the time of the login, or `None` if authentication was disabled.
    pub fn role(&self) -> Option<&str> {
        Some(self.role.as_str()).filter(|role| !role.is_empty())
    }
}

impl Access {
    /// Returns the reason why a client would be refused a permission now, or `None` if it would have it. An error means that
    /// neither is known.
    #[magnetar_common::boxed]
    pub async fn lost_access(
        &self,
        stored: &StoredCaller,
        permission: &Permission,
    ) -> Result<Option<LostAccess>, StoreError> {
        if !self.is_on() {
            return Ok(None);
        }
        self.wait_for_copies().await?;
        // A change is confirmed once every broker with a valid view has it, so only such a view may decide.
        if !self.records.validity.holds_at(self.clock.now()) {
            return Err(StoreError::Metadata("this broker has no current view of the permissions".into()));
        }
        let role = match self.current_role(stored)? {
            Ok(role) => role,
            Err(lost) => return Ok(Some(lost)),
        };
        let groups = if self.groups_claim.is_some() { stored.groups.clone() } else { Vec::new() };
        let party = Party { role, groups, subjects: stored.subjects.clone(), host: stored.host, user: None };
        let verdict = self.decide(&party, permission, None).await?;
        if verdict.is_allowed() {
            return Ok(None);
        }
        Ok(Some(LostAccess::Forbidden { role: party.role, permission: permission.clone().into(), verdict }))
    }

    /// Returns the role with which a client would log in now. A later user of the same name is another client.
    fn current_role(&self, stored: &StoredCaller) -> Result<Result<String, LostAccess>, StoreError> {
        let Some(role) = stored.role() else { return Ok(Err(LostAccess::Unauthenticated)) };
        let deleted = |name: &str| Err(LostAccess::UserDeleted { name: name.to_owned() });
        Ok(match &stored.source {
            Source::External => Ok(role.to_owned()),
            // Unlike the directory, the record store tells an unreadable user from a deleted one.
            Source::User { name, key, created_ms } => match self.records.get::<User>(key)? {
                Some(user) if user.is_still(*created_ms) => Ok(user.role.clone()),
                _ => deleted(name),
            },
            Source::Unknown(used_ms) => match self.users.first_creation_with_role(role) {
                Some(created_ms) if created_ms > *used_ms => deleted(role),
                None if is_tenant_role(role) => deleted(role),
                _ => Ok(role.to_owned()),
            },
        })
    }
}
