//! Describes the members of a local cluster and assigns their ports. No IO.
//!
//! The directory stores a [`Layout`], so that a cluster restarts with the same members at the same addresses.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use magnetar_common::pools::PoolName;
use magnetar_controller::Limits;
use serde::{Deserialize, Serialize};

pub(super) const VERSION: u32 = 1;
/// Maximum number of brokers, and of bookies.
pub(super) const MEMBERS_MAX: u16 = 16;

/// The first broker's ports for the protocols other than Pulsar. Each further broker adds [`BROKER_PORT_STEP`].
pub(super) const PROTOCOL_PORTS: [(&str, u16); 4] =
    [("kafka", 9092), ("amqp", 5672), ("rocketmq", 9876), ("openwire", 61616)];
const BROKER_PORT_STEP: u16 = 10;

/// A port that a broker opens if it has a certificate.
struct TlsPort {
    purpose: &'static str,
    /// The purpose of the same protocol's port without TLS.
    beside: &'static str,
    scheme: &'static str,
    usual: u16,
    /// The first broker's offset from a port base, if it is fixed.
    first_offset: Option<u16>,
}

const TLS_PORTS: [TlsPort; 6] = [
    TlsPort {
        purpose: "broker-tls",
        beside: "broker",
        scheme: "pulsar+ssl://",
        usual: 6651,
        first_offset: Some(17),
    },
    TlsPort { purpose: "https", beside: "http", scheme: "https://", usual: 8443, first_offset: Some(18) },
    TlsPort { purpose: "kafka-tls", beside: "kafka", scheme: "", usual: 9093, first_offset: None },
    TlsPort { purpose: "amqp-tls", beside: "amqp", scheme: "", usual: 5671, first_offset: None },
    TlsPort { purpose: "rocketmq-tls", beside: "rocketmq", scheme: "", usual: 9877, first_offset: None },
    TlsPort { purpose: "openwire-tls", beside: "openwire", scheme: "", usual: 61617, first_offset: None },
];
/// Number of ports from a port base on that have fixed uses. Later ports are assigned as they are needed.
const FIXED_PORTS: u16 = 20;

const SETTING_PREFIXES: [&str; 2] = ["MAGNETAR_BROKER_", "MAGNETAR_BOOKIE_"];
/// Only closed ledgers are moved or deleted, so small bookies need short ledgers, and must free their space soon.
const SMALL_DISK_SETTINGS: [(&str, &str); 2] =
    [("MAGNETAR_BROKER_LEDGER_AGE_MAX", "5s"), ("MAGNETAR_BOOKIE_GC_GRACE", "1s")];

/// The kinds of processes, in the order in which they start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    #[value(skip)]
    Etcd,
    /// A storage server, which holds ledgers
    Bookie,
    /// A server for clients, which owns topics
    Broker,
    #[value(skip)]
    Controller,
}

/// A change that the controller has begun to make to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Phase {
    Starting,
    /// The member must not run. A bookie stays in this phase until its data is deleted.
    Stopped,
}

/// The limits within which the controller keeps a pool's brokers or bookies.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Sizing {
    pub(super) role: Role,
    pub(super) pool: PoolName,
    pub(super) limits: Limits,
}

/// The name of a process, such as `broker-2`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Name {
    pub role: Role,
    pub number: u16,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Member {
    #[serde(flatten)]
    pub(super) name: Name,
    /// The ports by purpose. The purpose `kafka` is the server's flag `--kafka-port`, and so on.
    pub(super) ports: BTreeMap<String, u16>,
    /// The server's `--pool`, if it was added with one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pool: Option<PoolName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) phase: Option<Phase>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Layout {
    pub(super) version: u32,
    /// The first port, or `None` if each protocol has its usual port.
    pub(super) port_base: Option<u16>,
    pub(super) is_pulsar_only: bool,
    /// The etcd program of the last start.
    pub(super) etcd: Option<PathBuf>,
    /// The variables with which the servers have last started. A command from another shell must not drop them.
    #[serde(default)]
    pub(super) settings: BTreeMap<String, String>,
    /// The members, sorted by name.
    pub(super) members: Vec<Member>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) sizing: Vec<Sizing>,
}

impl Name {
    pub(super) const ETCD: Name = Name { role: Role::Etcd, number: 1 };
    pub(super) const CONTROLLER: Name = Name { role: Role::Controller, number: 1 };

    /// Returns every name that a process can have, in the order in which they start.
    pub(super) fn all() -> Vec<Name> {
        let of = |role| (1..=MEMBERS_MAX).map(move |number| Name { role, number });
        [Name::ETCD]
            .into_iter()
            .chain(of(Role::Bookie))
            .chain(of(Role::Broker))
            .chain([Name::CONTROLLER])
            .collect()
    }
}

impl Member {
    pub(super) fn pool(&self) -> PoolName {
        self.pool.clone().unwrap_or_default()
    }

    /// Returns the address for a purpose that every member of its role has.
    pub(super) fn address(&self, purpose: &str) -> String {
        format!("127.0.0.1:{}", self.ports.get(purpose).copied().unwrap_or_default())
    }

    /// Returns the addresses that clients use, in the form of a ready line.
    pub(super) fn addresses(&self) -> String {
        let http = format!("http=http://{}", self.address("http"));
        match self.name.role {
            Role::Etcd => format!("metadata=etcd://{}", self.address("client")),
            Role::Bookie => format!("bookie={} {http}", self.address("bookie")),
            Role::Broker => format!("broker=pulsar://{} {http}", self.address("broker")),
            Role::Controller => "-".to_owned(),
        }
    }

    /// Returns a broker's addresses with TLS, each with a space before it.
    pub(super) fn tls_addresses(&self) -> String {
        let open = TLS_PORTS.iter().filter(|port| self.ports.contains_key(port.purpose));
        open.map(|port| format!(" {}={}{}", port.purpose, port.scheme, self.address(port.purpose))).collect()
    }
}

impl Layout {
    /// Returns a cluster of etcd, four bookies and two brokers. One bookie more than a ledger needs lets any one fail.
    pub(super) fn new(port_base: Option<u16>, is_pulsar_only: bool) -> Result<Layout> {
        let mut layout = Layout {
            version: VERSION,
            port_base,
            is_pulsar_only,
            etcd: None,
            settings: BTreeMap::new(),
            members: Vec::new(),
            sizing: Vec::new(),
        };
        for (role, count) in [(Role::Etcd, 1), (Role::Bookie, 4), (Role::Broker, 2)] {
            for _ in 0..count {
                layout.add(role)?;
            }
        }
        Ok(layout)
    }

    /// Takes over the servers' settings among these variables. An empty value removes a setting.
    pub(super) fn adopt_settings(&mut self, variables: impl Iterator<Item = (OsString, OsString)>) {
        for (name, value) in variables {
            let (Ok(name), Ok(value)) = (name.into_string(), value.into_string()) else { continue };
            if SETTING_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
                self.settings.insert(name, value);
            }
        }
        self.settings.retain(|_, value| !value.is_empty());
    }

    /// Gives all servers this folder of credentials.
    pub(super) fn set_credentials(&mut self, folder: &str) {
        for prefix in SETTING_PREFIXES {
            self.settings.insert(format!("{prefix}CREDENTIALS"), folder.to_owned());
        }
    }

    /// Gives each bookie this many bytes of the disk.
    pub(super) fn set_bookie_capacity(&mut self, bytes: u64) {
        self.settings.insert("MAGNETAR_BOOKIE_CAPACITY".to_owned(), bytes.to_string());
        for (name, value) in SMALL_DISK_SETTINGS {
            self.settings.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
    }

    /// Returns the path of a role's config file, if the cluster has one.
    pub(super) fn config_file(&self, role: Role) -> Option<&String> {
        self.settings.get(&format!("MAGNETAR_{role}_CONFIG").to_uppercase())
    }

    /// Gives a broker that is about to start a TLS port beside each of its ports, or takes them away.
    pub(super) fn set_tls_ports(&mut self, broker: Name, has_certificate: bool) -> Result<()> {
        let index = self
            .members
            .iter()
            .position(|member| member.name == broker)
            .context("there is no such broker")?;
        for TlsPort { purpose, beside, usual, first_offset, .. } in TLS_PORTS {
            let ports = &self.members[index].ports;
            if !has_certificate || !ports.contains_key(beside) {
                self.members[index].ports.remove(purpose);
            } else if !ports.contains_key(purpose) {
                let usual = usual + (broker.number - 1) * BROKER_PORT_STEP;
                let port = self.choose_port(usual, first_offset.filter(|_| broker.number == 1))?;
                self.members[index].ports.insert(purpose.to_owned(), port);
            }
        }
        Ok(())
    }

    pub(super) fn of(&self, role: Role) -> impl DoubleEndedIterator<Item = &Member> {
        self.members.iter().filter(move |member| member.name.role == role)
    }

    pub(super) fn metadata_url(&self) -> String {
        self.of(Role::Etcd).map(|etcd| format!("etcd://{}", etcd.address("client"))).collect()
    }

    /// Adds a member with the lowest unused number, and returns its name.
    pub(super) fn add(&mut self, role: Role) -> Result<Name> {
        let is_unused = |number: &u16| self.of(role).all(|member| member.name.number != *number);
        let number = (1..=MEMBERS_MAX).find(is_unused);
        let number = number.with_context(|| format!("a local cluster has at most {MEMBERS_MAX} {role}s"))?;
        let name = Name { role, number };
        let index = self.members.partition_point(|member| member.name < name);
        self.members.insert(index, Member { name, ports: BTreeMap::new(), pool: None, phase: None });
        for (purpose, usual, offset) in self.port_choices(name) {
            let port = self.choose_port(usual, offset)?;
            self.members[index].ports.insert(purpose.to_owned(), port);
        }
        Ok(name)
    }

    pub(super) fn member_mut(&mut self, name: Name) -> Result<&mut Member> {
        let found = self.members.iter_mut().find(|member| member.name == name);
        found.with_context(|| format!("the cluster has no {name}"))
    }

    /// Returns the member with this number, or else the role's last member.
    pub(super) fn find(&self, role: Role, number: Option<u16>) -> Result<&Member> {
        let found = self.of(role).rfind(|member| number.is_none_or(|number| number == member.name.number));
        found.with_context(|| {
            let names: Vec<_> = self.of(role).map(|member| member.name.to_string()).collect();
            format!("there is no such {role}; the cluster has {}", names.join(", "))
        })
    }

    /// Fails if a stored layout cannot be used.
    pub(super) fn check(&self) -> Result<()> {
        ensure!(self.version == VERSION, "it has version {}, and this release reads {VERSION}", self.version);
        let known = Name::all();
        ensure!(
            self.members.iter().all(|member| known.contains(&member.name)),
            "a member has an invalid number"
        );
        for role in [Role::Etcd, Role::Bookie, Role::Broker] {
            ensure!(self.of(role).next().is_some(), "it lists no {role}");
        }
        Ok(())
    }

    /// Returns each purpose of a member with its usual port and, if it has one, its fixed offset from a port base.
    fn port_choices(&self, Name { role, number }: Name) -> Vec<(&'static str, u16, Option<u16>)> {
        match role {
            Role::Etcd => vec![("client", 2379, Some(0)), ("peer", 2380, Some(1))],
            Role::Controller => Vec::new(),
            Role::Bookie => {
                let offset = |first: u16| (number <= 4).then_some(first + number - 1);
                vec![("bookie", 3180 + number, offset(2)), ("http", 8000 + number, offset(6))]
            }
            Role::Broker => {
                let step = (number - 1) * BROKER_PORT_STEP;
                let offset = |first: u16| (number <= 2).then_some(first + 2 * (number - 1));
                let mut choices =
                    vec![("broker", 6650 + step, offset(10)), ("http", 8080 + step, offset(11))];
                if !self.is_pulsar_only {
                    choices.extend(PROTOCOL_PORTS.map(|(purpose, port)| (purpose, port + step, None)));
                }
                choices
            }
        }
    }

    fn choose_port(&self, usual: u16, offset: Option<u16>) -> Result<u16> {
        let port = match (self.port_base, offset) {
            (None, _) => Some(usual),
            (Some(base), Some(offset)) => base.checked_add(offset),
            (Some(base), None) => self.unassigned_port(base),
        };
        port.context("--port-base leaves too few ports below 65536")
    }

    fn unassigned_port(&self, base: u16) -> Option<u16> {
        let assigned: Vec<_> = self.members.iter().flat_map(|member| member.ports.values()).collect();
        (base.checked_add(FIXED_PORTS)?..=u16::MAX).find(|port| !assigned.contains(&port))
    }
}

impl fmt::Display for Role {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Role::Etcd => "etcd",
            Role::Bookie => "bookie",
            Role::Broker => "broker",
            Role::Controller => "controller",
        })
    }
}

impl fmt::Display for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.role {
            Role::Etcd | Role::Controller => write!(formatter, "{}", self.role),
            role => write!(formatter, "{role}-{}", self.number),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_two_members_of_the_largest_cluster_share_a_port() {
        for base in [None, Some(20_000)] {
            let mut layout = Layout::new(base, false).unwrap();
            while layout.add(Role::Broker).is_ok() | layout.add(Role::Bookie).is_ok() {}
            for number in 1..=MEMBERS_MAX {
                layout.set_tls_ports(Name { role: Role::Broker, number }, true).unwrap();
            }
            let ports: Vec<_> = layout.members.iter().flat_map(|member| member.ports.values()).collect();
            assert_eq!(BTreeSet::from_iter(&ports).len(), 2 + 16 * 14);
        }
        assert!(Layout::new(Some(65_520), false).is_err());
    }
}
