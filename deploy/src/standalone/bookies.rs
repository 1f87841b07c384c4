//! The bookies of a standalone: started side by side, and after them those that have lost their folder, which are made anew
//! from the others.
//!
//! Called by: the start of standalone.
//! Must never know: which entries are lost; that is `magnetar_ledger::replication`.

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

/// Requests and answers in flight in each bookie: they share one machine, and serve one broker.
const IN_FLIGHT_BYTES: usize = 64 << 20;
/// Read cache of each bookie: less than a bookie of its own takes, because several share the process.
const READ_CACHE_BYTES: usize = 16 << 20;

/// Of a bookie's id, before its number.
const ID_PREFIX: &str = "standalone-bookie-";

/// How many bookies the directory has had. One whose folder is gone still has its cookie.
pub(super) async fn known(data_dir: &DataDir, metadata: &SharedMetadata) -> anyhow::Result<u32> {
    let cookies = metadata.children(layout::COOKIES).await?;
    let numbers = cookies.iter().filter_map(|id| id.strip_prefix(ID_PREFIX)?.parse::<u32>().ok());
    Ok(numbers.map(|number| number + 1).fold(data_dir.bookies(), u32::max))
}

/// Starts `count` bookies. When this returns they serve.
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
1 => "begin anew with another --data-dir".to_owned(),
_ => format!("remove {folder}, and the next start makes them anew from the other bookies"),
};
format!("its folder {folder} is empty: mount its disk or bring back its data; if they are lost, {otherwise}")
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
        let unheard = |id: &BookieId| format!("{id} may not come back");
        let bookie = start::start(config(number, data_dir)?, metadata, env, &client, unheard).await;
        bookies.push(bookie.with_context(|| {
            format!(
                "bookie {number} is to be made anew, because its folder {} is gone",
                data_dir.bookie(number).display()
            )
        })?);
    }
    Ok(bookies)
}

/// Gives bookies what they lack, if an earlier start or this one has marked it. Ends when nothing is lacking.
pub(super) async fn copy_what_lacks(client: Client) {
    let copied = match id(0) {
        Ok(me) => replication::copy_marked(&client, me, &Settings::default()).await,
        Err(_) => return,
    };
    match copied {
        Ok(false) => {}
        Ok(true) => tracing::info!("every bookie has its copies again"),
        Err(error) => {
            tracing::warn!(%error, "whether bookies lack copies cannot be told; the next start looks again")
        }
    }
}

fn config(number: u32, data_dir: &DataDir) -> anyhow::Result<Config> {
    let config = Config::new(data_dir.journal(number), vec![data_dir.ledgers(number)]);
    Ok(Config {
        bookie_id: Some(id(number)?),
        bind: SocketAddr::from(([127, 0, 0, 1], 0)),
        read_cache_bytes: memory::fitting(READ_CACHE_BYTES),
        // The least that a bookie takes.
        in_flight_bytes_max: memory::fitting(IN_FLIGHT_BYTES).max(4 * config.frame_bytes_max),
        ..config
    })
}

/// Cookies and ledgers name the id for ever, so it must not depend on the port of the day.
fn id(number: u32) -> anyhow::Result<BookieId> {
    BookieId::new(&format!("{ID_PREFIX}{number}")).context("bookie id")
}

/// The bookies that had data and whose folder is gone: by a user's hand, as a lost disk leaves an empty one. A start that was cut
/// short while it made one anew has left an empty folder, and its word that the data are lost.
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

/// Refuses to begin anew where the others do not have everything: the user may still have the folders.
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
        "missing: {}; no other bookie has all that was there ({} ledgers): bring back what is gone, or begin anew \
         with another --data-dir",
        folders.join(", "),
        at_stake.ledgers.len() as u64 + at_stake.unreadable
    );
    Ok(())
}
