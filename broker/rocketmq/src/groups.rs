//! Stores the settings of consumer groups. A group needs no record: it has the default settings until a tool changes them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_core::namespace::routing_key;
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::topic_name::NamespaceName;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::Rocket;
use crate::failure::{Kind, Outcome};

const KIND: &str = "rocketmq-groups";
const FORMAT: &str = "rocketmq-group-1";
const RECORD_BYTES_MAX: usize = 64 << 10;
const CACHED_GROUPS_MAX: usize = 1 << 16;
/// Time after which another broker's change takes effect.
const AGE_MAX: Duration = Duration::from_secs(5);
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPTS_MAX: usize = 10;

pub(crate) const RETRIES_DEFAULT: u32 = 16;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Settings {
    format: String,
    /// Number of retries after which a message becomes a dead letter.
    pub(crate) retries_max: u32,
    /// The delays before the retries of a gRPC push consumer. RocketMQ's delay levels apply if the list is empty.
    pub(crate) retry_delays_ms: Vec<u64>,
    pub(crate) is_ordered: bool,
    /// The topics on which remoting consumers pop instead of pulling.
    pub(crate) popped_topics: BTreeSet<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            format: FORMAT.into(),
            retries_max: RETRIES_DEFAULT,
            retry_delays_ms: Vec::new(),
            is_ordered: false,
            popped_topics: BTreeSet::new(),
        }
    }
}

/// A group's settings, with the count of policy changes and the time at which they were read.
type Known = (Arc<Settings>, u64, Duration);

/// The settings by their metadata keys.
#[derive(Default)]
pub(crate) struct Cache(Mutex<HashMap<String, Known>>);

impl Rocket {
    /// Returns a group's settings. The last known ones stay in force while the metadata store is unavailable.
    pub(crate) async fn group_settings(
        &self,
        namespace: &NamespaceName,
        group: &str,
    ) -> Outcome<Arc<Settings>> {
        let key = routing_key(namespace, KIND, group);
        // The deletion of a namespace counts as a change of policies.
        let changes = self.service.policies.changes().count();
        let known = match self.state.groups.0.lock().get(&key).cloned() {
            Some((known, at_changes, at)) if at_changes == changes && self.now() < at + AGE_MAX => {
                return Ok(known);
            }
            known => known.map(|(known, ..)| known),
        };
        let read = self.within(METADATA_TIMEOUT, self.read_settings(&key)).await;
        let read = read
            .unwrap_or_else(|| Err(Kind::Unavailable.because("the metadata store did not respond in time")));
        let settings =
            read.map(|(settings, _)| Arc::new(settings)).or_else(|failure| known.ok_or(failure))?;
        let mut cache = self.state.groups.0.lock();
        if cache.len() >= CACHED_GROUPS_MAX {
            cache.clear();
        }
        cache.insert(key, (Arc::clone(&settings), changes, self.now()));
        Ok(settings)
    }

    async fn read_settings(&self, key: &str) -> Outcome<(Settings, Expect)> {
        let Some(found) = self.service.metadata.get(key).await? else {
            return Ok((Settings::default(), Expect::Missing));
        };
        let settings =
            serde_json::from_slice(&found.bytes).ok().filter(|settings: &Settings| settings.format == FORMAT);
        Ok((
            settings.ok_or_else(|| {
                Kind::Unavailable.because(format_args!("the record {key} has an unknown format"))
            })?,
            Expect::Version(found.version),
        ))
    }

    /// Changes a group's settings, or deletes them if `change` returns `None`.
    pub(crate) async fn change_group(
        &self,
        namespace: &NamespaceName,
        group: &str,
        change: impl Fn(Settings) -> Option<Settings>,
    ) -> Outcome {
        let key = routing_key(namespace, KIND, group);
        for _ in 0..ATTEMPTS_MAX {
            let (current, expect) = self.read_settings(&key).await?;
            let op = match change(current)
                .map(|settings| serde_json::to_vec(&settings).expect("the settings have only string keys"))
            {
                Some(record) if record.len() > RECORD_BYTES_MAX => {
                    return Err(Kind::Full.because(format_args!(
                        "the settings of a group must have at most {RECORD_BYTES_MAX} bytes"
                    )));
                }
                Some(record) => Op::Put { key: key.clone(), value: record.into(), expect, lease: None },
                None if matches!(expect, Expect::Missing) => return Ok(()),
                None => Op::Delete { key: key.clone(), expect },
            };
            if self.service.store.write_routing(namespace, op).await? {
                self.state.groups.0.lock().remove(&key);
                return Ok(());
            }
        }
        Err(Kind::Unavailable.because("other requests keep changing the group's settings; retry later"))
    }
}
