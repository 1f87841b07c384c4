//! Collects the facts for the production checklist from a broker and from etcd.

use magnetar_broker_admin::cluster::setup::Setup;
use magnetar_broker_admin::cluster::upgrade::UpgradeStatus;
use magnetar_common::clock::{Clock, SystemClock};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::task::block_in_place;

use super::etcd_members;
use crate::admin::{Refused, Rest};
use crate::metadata::Settings;

/// Each fact, or the reason why it is unknown.
pub struct Facts {
    pub(super) setup: Result<Setup, String>,
    pub(super) upgrade: Result<UpgradeStatus, String>,
    pub(super) backups: Result<Backups, String>,
    /// Number of different voting members that respond at the addresses in `--metadata`.
    pub(super) etcd_members: Result<usize, String>,
    pub(super) now_ms: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Backups {
    pub(super) schedule: Option<Schedule>,
    pub(super) last_good_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Schedule {
    pub(super) interval_seconds: u64,
}

impl Facts {
    pub async fn collect(rest: &Rest, etcd: &Settings) -> Facts {
        let etcd_members = etcd_members::count(etcd).await;
        block_in_place(|| Facts {
            setup: read(rest, "/admin/v2/broker-stats/setup"),
            upgrade: read(rest, "/admin/v2/upgrade"),
            backups: read(rest, "/admin/v2/backups/schedule"),
            etcd_members,
            now_ms: SystemClock::default().unix_ms(),
        })
    }
}

fn read<T: DeserializeOwned>(rest: &Rest, path: &str) -> Result<T, String> {
    let found = Refused::tolerate(404, rest.get(path)).map_err(|error| error.to_string())?;
    found.ok_or_else(|| "the broker's release does not report this".to_owned())
}
