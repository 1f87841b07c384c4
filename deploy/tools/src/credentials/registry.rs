//! Holds a cluster's two authorities, its shared secrets and the record of every certificate. No IO.
//!
//! etcd serves everyone whom its authority has signed, so clients get their certificates from a second one.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use magnetar_common::address::Host;
use magnetar_common::random::SharedRandom;
use serde::{Deserialize, Serialize};

use super::authority::{Authority, Identity, Request};
use super::{AUTHORITY_FOLDER, SERVER_ROLE};

const VERSION: u32 = 1;
/// The length of the key for stored secrets, which has over 256 random bits.
const SECRETS_KEY_CHARS: usize = 52;
/// The length of the part of an authority's name that tells clusters apart.
const CLUSTER_TAG_CHARS: usize = 8;
/// The maximum length of a certificate's common name (RFC 5280).
const ROLE_BYTES_MAX: usize = 64;

/// The stored state of a directory of credentials.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Registry {
    version: u32,
    servers: Authority,
    clients: Authority,
    pub(super) secrets_key: String,
    pub(super) admin_password: String,
    /// Every certificate so far, the oldest first.
    issued: Vec<Issued>,
}

/// A server or a client that has a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The name of its folder, which is also a client's role.
    pub name: String,
    /// The names and addresses of a server, which advertises the first one. A client has none.
    pub hosts: Vec<String>,
}

/// The record of one certificate. Times are in seconds since the Unix epoch.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Issued {
    #[serde(flatten)]
    pub holder: Holder,
    pub(super) serial: u64,
    expires_s: u64,
    pub revoked_s: Option<u64>,
}

/// The public files with which a process verifies its peers.
pub(super) struct Trust {
    /// The servers' authority alone, in PEM.
    pub(super) authority: String,
    /// The servers' authority and its revocation list, in PEM.
    pub(super) servers: String,
    /// Both authorities and their revocation lists, in PEM.
    pub(super) clients: String,
    /// The servers' revocation list, in DER.
    pub(super) revoked_servers: Vec<u8>,
}

impl Holder {
    /// Parses a server's comma-separated host names, IP addresses and wildcards.
    pub fn server(names: &str) -> Result<Self> {
        let mut hosts = Vec::new();
        for name in names.split(',') {
            let domain = name.strip_prefix("*.");
            let host = certificate_name(&domain.unwrap_or(name).parse()?);
            if domain.is_some() {
                ensure!(
                    !hosts.is_empty(),
                    "a server's first name also names its folder, so it cannot be {name}"
                );
                ensure!(
                    host.contains('.'),
                    "TLS clients ignore {name}; a wildcard needs two labels after the star"
                );
                hosts.push(format!("*.{host}"));
            } else {
                hosts.push(host);
            }
        }
        let name = hosts[0].clone();
        ensure!(
            ![AUTHORITY_FOLDER, crate::credentials::FIRST_USER].contains(&name.as_str()),
            "the folder {name} is reserved; put another of the server's names first"
        );
        Ok(Self { name, hosts })
    }

    pub fn client(role: &str) -> Result<Self> {
        let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-._@".contains(character);
        ensure!(
            (1..=ROLE_BYTES_MAX).contains(&role.len())
                && role.chars().all(is_allowed)
                && !role.starts_with('.'),
            "a client's role has 1 to {ROLE_BYTES_MAX} letters, digits and characters of -._@, and does not begin with a dot"
        );
        ensure!(
            ![AUTHORITY_FOLDER, SERVER_ROLE].contains(&role),
            "the role {role} is reserved; choose another"
        );
        Ok(Self { name: role.to_owned(), hosts: Vec::new() })
    }

    pub fn is_server(&self) -> bool {
        !self.hosts.is_empty()
    }

    /// Returns this holder with the further hosts of `other`, which has the same name.
    pub(super) fn extended_by(&self, other: &Holder) -> Result<Holder> {
        ensure!(
            self.is_server() == other.is_server(),
            "a server and a client cannot both have the name {}; choose another",
            self.name
        );
        let mut extended = self.clone();
        extended.hosts.extend(other.hosts.iter().filter(|host| !self.hosts.contains(host)).cloned());
        Ok(extended)
    }
}

/// Returns a host as a certificate has it: in lower case, without a final dot and without the brackets of IPv6.
pub fn certificate_name(host: &Host) -> String {
    host.as_str().trim_matches(['[', ']', '.']).to_ascii_lowercase()
}

impl Issued {
    pub fn expires(&self) -> SystemTime {
        time_at(self.expires_s)
    }
}

impl Registry {
    pub(super) fn generate(random: &SharedRandom, now: SystemTime) -> Result<Self> {
        let tag = random.alphanumeric(CLUSTER_TAG_CHARS);
        Ok(Self {
            version: VERSION,
            servers: Authority::generate(format!("Magnetar servers {tag}"), now)?,
            clients: Authority::generate(format!("Magnetar clients {tag}"), now)?,
            secrets_key: random.alphanumeric(SECRETS_KEY_CHARS),
            admin_password: random.alphanumeric(crate::credentials::FIRST_PASSWORD_CHARS),
            issued: Vec::new(),
        })
    }

    pub(super) fn parse(text: &str) -> Result<Self> {
        let registry: Self =
            serde_json::from_str(text).context("the file is damaged; restore it from a copy")?;
        ensure!(registry.version <= VERSION, "a newer release has written it; use that release");
        Ok(registry)
    }

    /// Returns the newest certificate of each holder, in the order in which the holders were added.
    pub(super) fn newest(&self) -> Vec<&Issued> {
        let mut newest: Vec<&Issued> = Vec::new();
        for issued in &self.issued {
            match newest.iter_mut().find(|earlier| earlier.holder.name == issued.holder.name) {
                Some(earlier) => *earlier = issued,
                None => newest.push(issued),
            }
        }
        newest
    }

    /// Returns the newest certificate of a holder, unless it is revoked.
    pub(super) fn current(&self, name: &str) -> Option<&Issued> {
        self.issued.iter().rfind(|issued| issued.holder.name == name && issued.revoked_s.is_none())
    }

    /// Returns the host that a server advertises. For a client, it is that of the first server that is not revoked.
    pub(super) fn host_of<'a>(&'a self, holder: &'a Holder) -> &'a str {
        let mut current = self.newest().into_iter().filter(|issued| issued.revoked_s.is_none());
        let host = holder.hosts.first().or_else(|| current.find_map(|issued| issued.holder.hosts.first()));
        host.map_or("localhost", String::as_str)
    }

    /// Signs and records a new certificate.
    pub(super) fn issue(
        &mut self,
        holder: &Holder,
        random: &SharedRandom,
        now: SystemTime,
        lifetime: Duration,
    ) -> Result<Identity> {
        // With fixed highest bits, every serial number is positive and has the same length.
        let serial = (random.next_u64() >> 2) | (1 << 62);
        let (authority, role) = if holder.is_server() {
            (&self.servers, SERVER_ROLE)
        } else {
            (&self.clients, holder.name.as_str())
        };
        let identity = authority.issue(&Request { role, hosts: &holder.hosts, serial, now, lifetime })?;
        let expires_s = seconds_at(now + lifetime);
        self.issued.push(Issued { holder: holder.clone(), serial, expires_s, revoked_s: None });
        Ok(identity)
    }

    pub(super) fn revoke(&mut self, name: &str, now: SystemTime) {
        for issued in self.issued.iter_mut().filter(|issued| issued.holder.name == name) {
            issued.revoked_s.get_or_insert(seconds_at(now));
        }
    }

    pub(super) fn trust(&self, now: SystemTime) -> Result<Trust> {
        let revoked = |is_server: bool| {
            let of_kind = self.issued.iter().filter(move |issued| issued.holder.is_server() == is_server);
            of_kind.filter_map(|issued| Some((issued.serial, time_at(issued.revoked_s?))))
        };
        let revoked_servers = self.servers.revocation_list(revoked(true), now)?;
        let revoked_clients = self.clients.revocation_list(revoked(false), now)?;
        let authority = self.servers.identity.certificate.clone();
        let servers = format!("{authority}{}", revoked_servers.pem()?);
        let clients = format!("{servers}{}{}", self.clients.identity.certificate, revoked_clients.pem()?);
        Ok(Trust { authority, servers, clients, revoked_servers: revoked_servers.der().to_vec() })
    }
}

fn time_at(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

fn seconds_at(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}
