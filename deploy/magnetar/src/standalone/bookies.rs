//! Starts the bookies of a standalone concurrently. A bookie whose directory was removed starts empty, and auto-recovery
//! then restores its replicas from the others.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::Context;
use magnetar_bookie::{Bookie, Config};
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::sizes::ORDINARY_FRAME_BYTES_MAX;
use magnetar_common::{Environment, layout, memory};
use magnetar_ledger::replication::readmission;
use magnetar_proto_bookkeeper::BookieId;
use tokio::task::JoinSet;

use super::data_dir::DataDir;
use crate::bookie::start;

/// Limit on each bookie's in-flight request and response bytes. The bookies share one machine and serve only
/// one broker.
const IN_FLIGHT_BYTES: usize = 64 << 20;
/// Size of the read caches of all bookies together, and the largest number of bookies that divide it.
const READ_CACHE_BYTES: usize = 48 << 20;
const READ_CACHE_SHARES_MAX: u32 = 3;

/// Prefix of a standalone bookie's id; the bookie's number follows it.
const ID_PREFIX: &str = "standalone-bookie-";

/// Returns the number of bookies that this data directory has had. A bookie whose directory is missing is
/// counted by its cookie.
pub(super) async fn known(data_dir: &DataDir, metadata: &SharedMetadata) -> anyhow::Result<u32> {
    let cookies = metadata.children(layout::COOKIES).await?;
    let numbers = cookies.iter().filter_map(|id| id.strip_prefix(ID_PREFIX)?.parse::<u32>().ok());
    Ok(numbers.map(|number| number + 1).fold(data_dir.bookies(), u32::max))
}

/// Starts `count` bookies and returns once all are serving. With `readmits`, any of their directories may be empty.
pub(super) async fn start(
    count: u32,
    readmits: bool,
    data_dir: &DataDir,
    metadata: &SharedMetadata,
    env: &Environment,
) -> anyhow::Result<Vec<Bookie>> {
    let mut removed = Vec::new();
    let mut readmitted = Vec::new();
    for number in 0..count {
        let is_known = metadata.get(&layout::cookie(&id(number)?)).await?.is_some();
        // An unmounted disk leaves an empty directory, so only a missing one shows that the user wants a rebuild.
        if is_known && !data_dir.has_bookie(number) {
            removed.push(number);
        }
        if is_known && (readmits || !data_dir.has_bookie(number)) {
            readmitted.push(id(number)?);
        }
    }
    if !removed.is_empty() && !readmits {
        check_others(&removed, data_dir, metadata, env).await?;
    }
    for id in &readmitted {
        readmission::allow(metadata, id).await?;
    }
    let mut starting = JoinSet::new();
    for number in 0..count {
        let config = config(number, count, data_dir)?;
        let metadata = metadata.clone();
        let env = env.clone();
        starting.spawn(async move {
            let started =
                start::start(config, &metadata, &env, |_| "start once with --readmit".to_owned()).await;
            started.with_context(|| format!("bookie {number}"))
        });
    }
    let mut bookies = Vec::new();
    while let Some(started) = starting.join_next().await {
        bookies.push(started??);
    }
    Ok(bookies)
}

fn config(number: u32, count: u32, data_dir: &DataDir) -> anyhow::Result<Config> {
    let config = Config::new(data_dir.journal(number), vec![data_dir.ledgers(number)]);
    Ok(Config {
        bookie_id: Some(id(number)?),
        bind: SocketAddr::from(([127, 0, 0, 1], 0)),
        read_cache_bytes: memory::fitting(READ_CACHE_BYTES / count.min(READ_CACHE_SHARES_MAX) as usize),
        // A bookie requires an in-flight limit of at least four ordinary frames.
        in_flight_bytes_max: memory::fitting(IN_FLIGHT_BYTES).max(4 * ORDINARY_FRAME_BYTES_MAX),
        ..config
    })
}

/// Returns the id of bookie `number`. Cookies and ledger metadata store the id permanently, so it must not
/// depend on a port.
fn id(number: u32) -> anyhow::Result<BookieId> {
    BookieId::new(&format!("{ID_PREFIX}{number}")).context("invalid bookie id")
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
         the missing directories. If they are lost, start once with --readmit, or start over with another --data-dir",
        folders.join(", "),
        at_stake.ledgers.len() as u64 + at_stake.unreadable
    );
    Ok(())
}
