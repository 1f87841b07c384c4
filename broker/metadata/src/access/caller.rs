//! Describes an authenticated client, and passes that description to another broker. No IO.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use magnetar_common::identity::check_role;
use magnetar_common::net::Link;
use magnetar_common::net::tls::Subject;
use magnetar_common::topic_name::NamespaceName;
use serde::{Deserialize, Serialize};

/// The header in which a forwarding broker describes the original principal beyond its role.
pub const ORIGINAL_DETAILS: &str = "x-original-details";

/// An authenticated client. Its role is empty if authentication is disabled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The peer of the connection.
    pub(super) direct: Arc<Party>,
    /// The original principal, on whose behalf a proxy or another broker acts.
    pub(super) original: Option<Arc<Party>>,
}

/// The facts about a client on which its permissions depend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Party {
    pub(super) role: String,
    /// The further roles that its token lists.
    pub(super) groups: Vec<String>,
    /// The spellings of the subject of the certificate with which it has logged in. Rules may name each of them.
    pub(super) subjects: Vec<String>,
    pub(super) host: Option<IpAddr>,
    /// The stored user that has logged in.
    pub(super) user: Option<UserId>,
}

/// Distinguishes a stored user from all others, including earlier and later ones of the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct UserId {
    pub(super) name: String,
    pub(super) home: NamespaceName,
    pub(super) created_ms: u64,
}

#[derive(Serialize, Deserialize)]
struct Details {
    groups: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    subjects: Vec<String>,
    host: Option<IpAddr>,
}

impl Party {
    pub(super) fn new(role: String, link: &Link) -> Party {
        Party { role, host: host_of(link), ..Party::default() }
    }

    pub(super) fn set_subject(&mut self, subject: &Subject) {
        self.subjects = vec![subject.text(), subject.spaced_text()];
        self.subjects.dedup();
        self.subjects.retain(|subject| check_role(subject).is_ok());
    }

    pub(super) fn roles(&self) -> impl Iterator<Item = &String> {
        [&self.role].into_iter().chain(&self.groups)
    }

    /// Takes over the value of the header [`ORIGINAL_DETAILS`]. Returns `None` if it is malformed.
    pub(super) fn with_details(self, header: &[u8]) -> Option<Party> {
        let Details { groups, subjects, host } =
            serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(header).ok()?).ok()?;
        Some(Party { groups, subjects, host, ..self })
    }
}

pub(super) fn host_of(link: &Link) -> Option<IpAddr> {
    link.peer.parse::<SocketAddr>().ok().map(|address| address.ip().to_canonical())
}

impl Caller {
    /// Returns the role that the request is made for: the original principal if there is one, otherwise the
    /// caller's own role. Returns `None` if authentication is disabled.
    pub fn principal(&self) -> Option<&str> {
        Some(self.party().role.as_str()).filter(|role| !role.is_empty())
    }

    /// Returns whether a role is known, and is the one that the request is made for. A token's groups do not count.
    pub fn is_role(&self, role: Option<&str>) -> bool {
        role.is_some() && role == self.principal()
    }

    /// Returns the role of the proxy or broker that forwarded the request, if it was forwarded.
    pub fn proxy(&self) -> Option<&str> {
        self.original.as_ref().map(|_| self.direct.role.as_str())
    }

    pub(super) fn party(&self) -> &Party {
        self.original.as_ref().unwrap_or(&self.direct)
    }

    /// Returns whether the other caller has logged in as the same client.
    pub fn has_login_of(&self, other: &Caller) -> bool {
        self.direct == other.direct && self.principal() == other.principal()
    }

    /// Returns whether the other caller has the same role, but its token lists other groups.
    pub fn has_other_groups_than(&self, other: &Caller) -> bool {
        self.direct.role == other.direct.role && self.direct.groups != other.direct.groups
    }
}

/// Returns the name of the stored user that has logged in, if one has.
pub fn user_of(caller: &Caller) -> Option<&str> {
    caller.party().user.as_ref().map(|user| user.name.as_str())
}

/// Returns the subject of the certificate with which the caller has logged in, if it has.
pub fn subject_of(caller: &Caller) -> Option<&str> {
    caller.party().subjects.first().map(String::as_str)
}

/// Returns the home namespace of the stored user that has logged in, if one has.
pub fn home_of(caller: &Caller) -> Option<&NamespaceName> {
    caller.party().user.as_ref().map(|user| &user.home)
}

/// Returns the value of the header [`ORIGINAL_DETAILS`] for a request that is made for the caller.
pub fn original_details(caller: &Caller) -> String {
    let party = caller.party();
    let details = serde_json::to_vec(&Details {
        groups: party.groups.clone(),
        subjects: party.subjects.clone(),
        host: party.host,
    });
    BASE64_URL_SAFE_NO_PAD.encode(details.expect("the details have only string keys"))
}
