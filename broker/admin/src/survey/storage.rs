//! The bookies, their disks, and the ledgers that lack copies.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_core::service::BrokerService;
use magnetar_common::bookies::Bookies;
use magnetar_common::layout;
use magnetar_common::metadata::MetadataError;
use magnetar_proto::bookkeeper::underreplication::{marks_path, parse_mark_path};
use serde::{Deserialize, Serialize};

/// For one bookie, and for the metadata store.
const PATIENCE: Duration = Duration::from_secs(2);
const AT_A_TIME: usize = 32;
const LEDGERS_MAX: usize = 1_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Storage {
    pub bookies: Vec<Bookie>,
    /// The first thousand.
    pub under_replicated_ledgers: Vec<u64>,
    /// Why no ledger can be made, and what to do.
    pub lack: Option<String>,
    /// Why the metadata store has told nothing of all this.
    pub error: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Bookie {
    pub id: String,
    pub state: BookieState,
    /// Of the disks of its ledgers; both are 0 if it has not told.
    pub free_bytes: u64,
    pub total_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum BookieState {
    Writable,
    ReadOnly,
    /// Registered, and does not answer.
    Silent,
    /// Known to the cluster, and not registered.
    Away,
}

impl Bookie {
    pub fn used_percent(&self) -> Option<u64> {
        self.total_bytes.saturating_sub(self.free_bytes).saturating_mul(100).checked_div(self.total_bytes)
    }
}

/// What is missing for a new ledger, and what to do; `None` if nothing is.
pub(crate) fn too_few_bookies(bookies: &Bookies, needed: u32) -> Option<String> {
    let (writable, read_only) = (bookies.writable().count(), bookies.read_only().count());
    let advice = match read_only {
        0 => "start bookies",
        _ => "free or add space on the disks of those that are read-only, or start others",
    };
    (writable < needed as usize).then(|| format!("a ledger needs {needed} writable bookies and there are {writable} ({read_only} read-only); {advice}"))
}

impl Storage {
    /// Asks the metadata store, and each registered bookie.
    pub(crate) async fn read(service: &BrokerService) -> Storage {
        let store = &service.metadata;
        let records = async {
            let marks = store.scan(&format!("{}/", marks_path()), None, LEDGERS_MAX).await?;
            Ok::<_, MetadataError>((
                Bookies::read(store).await?,
                store.children(layout::COOKIES).await?,
                marks,
            ))
        };
        let (registered, known, marks) = match tokio::time::timeout(PATIENCE, records).await {
            Ok(Ok(records)) => records,
            Ok(Err(error)) => return Storage { error: Some(error.to_string()), ..Storage::default() },
            Err(_) => {
                return Storage { error: Some(format!("no answer in {PATIENCE:?}")), ..Storage::default() };
            }
        };
        let mut all: BTreeMap<_, _> = known.into_iter().map(|id| (id, None)).collect();
        all.extend(
            registered
                .writable()
                .map(|(id, info)| (id.to_string(), Some((BookieState::Writable, info.address())))),
        );
        all.extend(
            registered
                .read_only()
                .map(|(id, info)| (id.to_string(), Some((BookieState::ReadOnly, info.address())))),
        );
        Storage {
            bookies: stream::iter(all)
                .map(|(id, registration)| ask(service, id, registration))
                .buffered(AT_A_TIME)
                .collect()
                .await,
            under_replicated_ledgers: marks
                .iter()
                .filter_map(|(key, _)| Some(parse_mark_path(key)?.0))
                .collect(),
            lack: too_few_bookies(&registered, service.config.ensemble),
            error: None,
        }
    }
}

async fn ask(service: &BrokerService, id: String, registration: Option<(BookieState, String)>) -> Bookie {
    let untold = Bookie { id, state: BookieState::Away, free_bytes: 0, total_bytes: 0 };
    let (Some((state, address)), Some(ledgers)) = (registration, &service.ledgers) else { return untold };
    match tokio::time::timeout(PATIENCE, ledgers.disk_space(&address)).await {
        Ok(Some(disk)) => {
            Bookie { state, free_bytes: disk.free_bytes, total_bytes: disk.total_bytes, ..untold }
        }
        _ => Bookie { state: BookieState::Silent, ..untold },
    }
}
