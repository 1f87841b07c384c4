//! Decides each check of the production checklist from the facts. This module does no I/O.

use std::collections::BTreeSet;

use magnetar_broker_admin::cluster::setup::{BrokerSetup, Setup};
use magnetar_broker_admin::survey::{Bookie, BookieState, Demand, LedgerQuorums};
use magnetar_common::text::age;

use super::Verdict::{Met, Unmet};
use super::{Facts, Judgement};

const BROKERS_MIN: usize = 2;
const WRITE_QUORUM_MIN: u32 = 3;
const ACK_QUORUM_MIN: u32 = 2;
/// With two racks, one of them has two of an entry's three replicas, and its loss stops the recovery of open ledgers.
const RACKS_MIN: usize = 3;
const ETCD_MEMBERS_MIN: usize = 3;
/// The age of the last backup, in intervals of its schedule, at which the alert `MagnetarBackupOverdue` fires too.
const BACKUP_INTERVALS_MAX: u64 = 2;

fn setup(facts: &Facts) -> Result<&Setup, String> {
    facts.setup.as_ref().map_err(String::clone)
}

fn bookies(setup: &Setup) -> Result<&[Bookie], String> {
    match &setup.storage.error {
        Some(error) => Err(format!("the bookies could not be listed: {error}")),
        None => Ok(&setup.storage.bookies),
    }
}

fn demands(setup: &Setup) -> Vec<Demand> {
    let of_brokers = setup.brokers.items.iter().map(|broker| Demand::of_broker(&broker.id, broker.quorums));
    of_brokers.chain(setup.demands.known.iter().cloned()).collect()
}

fn need_all_brokers(setup: &Setup) -> Result<(), String> {
    match setup.brokers.unreachable.first() {
        Some(url) => Err(format!("the broker at {url} does not respond, or runs an earlier release")),
        None => Ok(()),
    }
}

fn need_all_demands(setup: &Setup) -> Result<(), String> {
    match &setup.demands.error {
        Some(error) => Err(format!("the policies could not be read: {error}")),
        None => need_all_brokers(setup),
    }
}

fn first_broker(setup: &Setup, is_wanted: impl Fn(&BrokerSetup) -> bool) -> Option<&str> {
    setup.brokers.items.iter().find(|broker| is_wanted(broker)).map(|broker| broker.id.as_str())
}

pub(super) fn brokers(facts: &Facts) -> Judgement {
    let setup = setup(facts)?;
    let count = setup.brokers.items.len();
    if count >= BROKERS_MIN {
        return Ok(Met(format!("{count} brokers respond")));
    }
    need_all_brokers(setup)?;
    Ok(Unmet(if setup.is_standalone { "this is a standalone" } else { "only one broker runs" }.to_owned()))
}

pub(super) fn services(facts: &Facts) -> Judgement {
    let setup = setup(facts)?;
    let all = BTreeSet::from_iter(setup.brokers.items.iter().flat_map(|broker| &broker.services));
    for service in &all {
        if let Some(id) = first_broker(setup, |broker| !broker.services.contains(*service)) {
            return Ok(Unmet(format!("broker {id} lacks the {service}")));
        }
    }
    need_all_brokers(setup)?;
    Ok(Met(format!("every broker has: {}", Vec::from_iter(all.into_iter().map(String::as_str)).join(", "))))
}

pub(super) fn replication(facts: &Facts) -> Judgement {
    let setup = setup(facts)?;
    for demand in demands(setup) {
        let LedgerQuorums { write, ack, .. } = demand.quorums;
        if write < WRITE_QUORUM_MIN || ack < ACK_QUORUM_MIN {
            return Ok(Unmet(format!(
                "the write quorum of {} is {write}, and the ack quorum is {ack}",
                demand.holders()
            )));
        }
    }
    need_all_demands(setup)?;
    Ok(Met(format!(
        "every write quorum is at least {WRITE_QUORUM_MIN}, and every ack quorum at least {ACK_QUORUM_MIN}"
    )))
}

pub(super) fn spare_bookie(facts: &Facts) -> Judgement {
    let setup = setup(facts)?;
    let bookies = bookies(setup)?;
    for demand in demands(setup) {
        let usable = demand.count_usable(bookies);
        let ensemble = demand.quorums.ensemble;
        if usable <= ensemble as usize {
            return Ok(Unmet(format!(
                "the ensemble size of {} is {ensemble}, and the number of its writable bookies is {usable}",
                demand.holders()
            )));
        }
    }
    need_all_demands(setup)?;
    Ok(Met("every ensemble has a writable bookie to spare".to_owned()))
}

pub(super) fn racks(facts: &Facts) -> Judgement {
    let setup = setup(facts)?;
    let writable =
        Vec::from_iter(bookies(setup)?.iter().filter(|bookie| bookie.state == BookieState::Writable));
    let mut racks = BTreeSet::new();
    for bookie in &writable {
        let Some(rack) = &bookie.rack else { return Ok(Unmet(format!("bookie {} has no rack", bookie.id))) };
        racks.insert(rack);
    }
    if racks.len() < RACKS_MIN {
        return Ok(Unmet(format!("the number of racks with a writable bookie is {}", racks.len())));
    }
    for demand in demands(setup) {
        for rack in &racks {
            let others = writable.iter().copied().filter(|bookie| bookie.rack.as_ref() != Some(*rack));
            if demand.count_usable(others) < demand.quorums.ensemble as usize {
                return Ok(Unmet(format!(
                    "without rack {rack}, too few bookies remain for {}",
                    demand.holders()
                )));
            }
        }
    }
    need_all_demands(setup)?;
    Ok(Met(format!("the bookies are in {} racks, and any one of them may fail", racks.len())))
}

pub(super) fn etcd(facts: &Facts) -> Judgement {
    if facts.setup.as_ref().is_ok_and(|setup| setup.is_standalone) {
        return Ok(Unmet("a standalone keeps its metadata in its own directory".to_owned()));
    }
    let members = facts.etcd_members.clone()?;
    let seen = format!("the number of members that respond at the addresses in --metadata is {members}");
    Ok(if members >= ETCD_MEMBERS_MIN { Met(seen) } else { Unmet(seen) })
}

pub(super) fn authentication(facts: &Facts) -> Judgement {
    let setup = setup(facts)?;
    if let Some(id) = first_broker(setup, |broker| !broker.has_authentication) {
        return Ok(Unmet(format!("broker {id} lets every client do everything")));
    }
    if let Some(id) = first_broker(setup, |broker| broker.allows_anonymous) {
        return Ok(Unmet(format!("broker {id} gives a role to clients without credentials")));
    }
    need_all_brokers(setup)?;
    Ok(Met("every broker requires a login".to_owned()))
}

pub(super) fn tls(facts: &Facts) -> Judgement {
    let setup = setup(facts)?;
    if let Some(id) = first_broker(setup, |broker| !broker.requires_tls) {
        return Ok(Unmet(format!("broker {id} accepts clients without TLS")));
    }
    // A standalone's bookies are in its own process.
    if !setup.is_standalone
        && let Some(id) = first_broker(setup, |broker| !broker.has_peer_tls)
    {
        return Ok(Unmet(format!("broker {id} connects to other servers without TLS")));
    }
    need_all_brokers(setup)?;
    Ok(Met("every broker requires TLS".to_owned()))
}

pub(super) fn backups(facts: &Facts) -> Judgement {
    let backups = facts.backups.as_ref().map_err(String::clone)?;
    let Some(schedule) = &backups.schedule else { return Ok(Unmet("backups have no schedule".to_owned())) };
    let Some(began_ms) = backups.last_good_ms else {
        return Ok(Unmet("no complete backup of the cluster exists yet".to_owned()));
    };
    let seconds = facts.now_ms.saturating_sub(began_ms) / 1_000;
    let seen = format!("the last complete backup began {} ago", age(seconds));
    let is_recent = seconds <= schedule.interval_seconds.saturating_mul(BACKUP_INTERVALS_MAX);
    Ok(if is_recent { Met(seen) } else { Unmet(seen) })
}

pub(super) fn quotas(facts: &Facts) -> Judgement {
    Ok(match &setup(facts)?.tenants_without_quota[..] {
        [] => Met("every tenant has a storage quota".to_owned()),
        [only] => Unmet(format!("tenant {only} has no storage quota")),
        [first, more @ ..] => Unmet(format!("tenant {first} and {} more have no storage quota", more.len())),
    })
}

pub(super) fn upgrade(facts: &Facts) -> Judgement {
    let status = facts.upgrade.as_ref().map_err(String::clone)?;
    let releases = BTreeSet::from_iter(status.servers.iter().filter_map(|server| server.version.as_deref()));
    let releases = Vec::from_iter(releases);
    if releases.len() > 1 {
        return Ok(Unmet(format!("the servers run the releases {}", releases.join(" and "))));
    }
    if status.format_version < status.newest_format_version {
        return Ok(Unmet(format!(
            "the cluster has format version {}, and not {}",
            status.format_version, status.newest_format_version
        )));
    }
    if let Some(server) = status.servers.iter().find(|server| server.version.is_none()) {
        return Err(format!("{} is not running, or announces no release", server.name));
    }
    Ok(Met(format!("all servers run release {}, and its upgrade is finalised", releases.concat())))
}
