//! Starts the bookies of a standalone concurrently, and then rebuilds any bookie whose directory was removed
//! from the others' replicas.
//!
//! `magnetar_ledger::replication` determines which entries must be copied.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::Context;
use magnetar_bookie::{Bookie, Config};
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::{Environment, layout, memory};
use magnetar_ledger::replication::{self, Settings, readmission};
use magnetar_ledger::{Client, ClientConfig};
use magnetar_proto::bookkeeper::BookieId;
use tokio::task::JoinSet;

use super::data_dir::DataDir;
use crate::bookie::start;

/// Limit on each bookie's in-flight request and response bytes. The bookies share one machine and serve only
/// one broker.
const IN_FLIGHT_BYTES: usize = 64 << 20;
/// Size of each bookie's read cache. It is smaller than for a dedicated bookie, because several share the
/// process.
const READ_CACHE_BYTES: usize = 16 << 20;

/// Prefix of a standalone bookie's id; the bookie's number follows it.
const ID_PREFIX: &str = "standalone-bookie-";

/// Returns the number of bookies that this data directory has had. A bookie whose directory is missing is
/// counted by its cookie.
pub(super) async fn known(data_dir: &DataDir, metadata: &SharedMetadata) -> anyhow::Result<u32> {
    let cookies = metadata.children(layout::COOKIES).await?;
    let numbers = cookies.iter().filter_map(|id| id.strip_prefix(ID_PREFIX)?.parse::<u32>().ok());
    Ok(numbers.map(|number| number + 1).fold(data_dir.bookies(), u32::max))
}

/// Starts `count` bookies and returns once all are serving.
pub(super) async fn start(
    count: u32,
    data_dir: &DataDir,
    metadata: &SharedMetadata,
    env: &Environment,
) -> anyhow::Result<Vec<Bookie>> {
    let lost = lost(count, data_dir, metadata).await?;
    if !lost.is_empty() {
        check_others(&lost, data_dir, metadata, env).await?;
    }
    let client = Client::new(metadata.clone(), env.clone(), ClientConfig::default()).await?;
    let mut starting = JoinSet::new();
    for number in (0..count).filter(|number| !lost.contains(number)) {
        let config = config(number, data_dir)?;
        let folder = data_dir.bookie(number);
        let (metadata, env, client) = (metadata.clone(), env.clone(), client.clone());
        starting.spawn(async move {
            let emptied = |_: &BookieId| {
                let folder = folder.display();
                let otherwise = match count {
                    1 => "start over with another --data-dir".to_owned(),
                    _ => format!("remove {folder}, and the next start rebuilds it from the other bookies"),
                };
                format!("its directory {folder} is empty; mount its disk or restore its data. If the data is lost, {otherwise}")
            };
            let started = start::start(config, &metadata, &env, &client, emptied).await;
            started.with_context(|| format!("bookie {number}"))
        });
    }
    let mut bookies = Vec::new();
    while let Some(started) = starting.join_next().await {
        bookies.push(started??);
    }
    for number in lost {
        readmission::allow(metadata, &id(number)?).await?;
        let not_readmitted = |id: &BookieId| format!("bookie {id} has not been readmitted");
        let bookie = start::start(config(number, data_dir)?, metadata, env, &client, not_readmitted).await;
        bookies.push(bookie.with_context(|| {
            format!(
                "cannot rebuild bookie {number}, whose directory {} is missing",
                data_dir.bookie(number).display()
            )
        })?);
    }
    Ok(bookies)
}

/// Re-replicates the ledgers that this or an earlier start marked as under-replicated. Returns when none
/// remain.
pub(super) async fn restore_replicas(client: Client) {
    let copied = match id(0) {
        Ok(me) => replication::copy_marked(&client, me, &Settings::default()).await,
        Err(_) => return,
    };
    match copied {
        Ok(false) => {}
        Ok(true) => tracing::info!("re-replication is complete; every bookie has all of its replicas"),
        Err(error) => {
            tracing::warn!(%error, "could not check for under-replicated ledgers; the check is repeated at the next start")
        }
    }
}

fn config(number: u32, data_dir: &DataDir) -> anyhow::Result<Config> {
    let config = Config::new(data_dir.journal(number), vec![data_dir.ledgers(number)]);
    Ok(Config {
        bookie_id: Some(id(number)?),
        bind: SocketAddr::from(([127, 0, 0, 1], 0)),
        read_cache_bytes: memory::fitting(READ_CACHE_BYTES),
        // A bookie requires an in-flight limit of at least four frames.
        in_flight_bytes_max: memory::fitting(IN_FLIGHT_BYTES).max(4 * config.frame_bytes_max),
        ..config
    })
}

/// Returns the id of bookie `number`. Cookies and ledger metadata store the id permanently, so it must not
/// depend on a port.
fn id(number: u32) -> anyhow::Result<BookieId> {
    BookieId::new(&format!("{ID_PREFIX}{number}")).context("invalid bookie id")
}

/// Returns the numbers of the bookies to rebuild. A bookie qualifies if it has a cookie but the user removed
/// its directory; an unmounted disk leaves an empty directory and does not count. A bookie also qualifies if
/// an interrupted rebuild left its readmission record.
async fn lost(count: u32, data_dir: &DataDir, metadata: &SharedMetadata) -> anyhow::Result<Vec<u32>> {
    let mut lost = Vec::new();
    for number in 0..count {
        let id = id(number)?;
        let is_gone = !data_dir.has_bookie(number) && metadata.get(&layout::cookie(&id)).await?.is_some();
        if is_gone || readmission::is_allowed(metadata, &id).await? {
            lost.push(number);
        }
    }
    Ok(lost)
}

/// Fails if the remaining bookies do not hold all data of the lost ones, because the user may still be able
/// to restore the directories.
async fn check_others(
    lost: &[u32],
    data_dir: &DataDir,
    metadata: &SharedMetadata,
    env: &Environment,
) -> anyhow::Result<()> {
    let ids = lost.iter().map(|number| id(*number)).collect::<anyhow::Result<BTreeSet<_>>>()?;
    let at_stake = readmission::at_stake(metadata, &env.clock, &ids).await?;
    let folders: Vec<String> =
        lost.iter().map(|number| data_dir.bookie(*number).display().to_string()).collect();
    anyhow::ensure!(
        at_stake.is_nothing(),
        "missing: {}; the other bookies do not hold all of that data ({} ledgers are affected). Restore \
         the missing directories, or start over with another --data-dir",
        folders.join(", "),
        at_stake.ledgers.len() as u64 + at_stake.unreadable
    );
    Ok(())
}
