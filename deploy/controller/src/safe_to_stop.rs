//! Decides whether a cluster can spare one bookie for a restart.
//!
//! `magnetar bookie safe-to-stop` and the controller call this module. It changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use magnetar_common::bookies::Bookies;
use magnetar_common::layout;
use magnetar_common::metadata::MetadataError;
use magnetar_common::pools::PoolName;
use magnetar_common::text::printable;
use magnetar_ledger::Client;
use magnetar_ledger::placement::Isolation;
use magnetar_ledger::replication::census;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use parking_lot::Mutex;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the reason why no bookie should be stopped now, or `None` if any one of them can be.
pub async fn obstacle(client: &Client) -> Result<Option<String>, MetadataError> {
    let largest_ensembles = Mutex::new(BTreeMap::<PoolName, usize>::new());
    let select_all = |ledger: &LedgerMetadata| {
        let mut ensembles = largest_ensembles.lock();
        let largest = ensembles.entry(Isolation::pool_of(&ledger.custom)).or_default();
        *largest = (*largest).max(ledger.last_segment().1.len());
        Some(String::new())
    };
    let census = census::take(client, &select_all).await?;
    if census.undecodable > 0 {
        return Ok(Some(format!(
            "the metadata of {} ledgers cannot be decoded, so their replicas are unknown",
            census.undecodable
        )));
    }
    if census.under_replicated > 0 {
        let mut reason = format!("{} ledgers are under-replicated", census.under_replicated);
        if !census.unavailable_bookies.is_empty() {
            let names = Vec::from_iter(census.unavailable_bookies).join(", ");
            reason += &format!("; bookies that are not running: {}", printable(&names));
        }
        if census.is_paused {
            reason += "; auto-recovery is paused";
        }
        return Ok(Some(reason));
    }

    let store = client.metadata_store();
    let bookies = Bookies::read(store).await?;
    // A bookie that has crashed stays registered until its session expires.
    let registered = Vec::from_iter(bookies.writable().chain(bookies.read_only()));
    let answers = join_all(registered.iter().map(|(_, info)| responds(client, info.address()))).await;
    if let Some(((id, _), _)) = registered.iter().zip(answers).find(|(_, has_responded)| !has_responded) {
        return Ok(Some(format!("bookie {} is registered but does not respond", printable(id.as_str()))));
    }
    let known = store.children(layout::COOKIES).await?;
    let mut ensembles = std::mem::take(&mut *largest_ensembles.lock());
    if ensembles.is_empty() {
        ensembles.insert(PoolName::default(), 0);
    }
    for (pool, ensemble) in ensembles {
        let writable = Vec::from_iter(bookies.writable_in(&pool).map(|(id, _)| id.as_str()));
        // A bookie that is not running may be in any pool.
        let is_elsewhere =
            |name: &str| registered.iter().any(|(id, info)| id.as_str() == name && info.pool != pool);
        let mut not_writable = known.clone();
        not_writable.retain(|id| !writable.contains(&id.as_str()) && !is_elsewhere(id));
        // A pool that has no spare bookie even when all are writable could otherwise never be restarted.
        if !not_writable.is_empty() && writable.len() <= ensemble {
            let place = if pool.is_default() { String::new() } else { format!(" in the pool {pool}") };
            return Ok(Some(format!(
                "only {} bookies accept writes{place}, and a ledger needs {ensemble}; bookies that are read-only or not \
                 running: {}",
                writable.len(),
                printable(&not_writable.join(", "))
            )));
        }
    }
    Ok(None)
}

/// Returns whether a bookie is running. A refusal counts as a response, because the caller may lack its certificate.
async fn responds(client: &Client, address: String) -> bool {
    let env = client.env();
    let ask =
        async { client.disk_space(&address).await.is_some() || env.network.connect(&address).await.is_ok() };
    tokio::select! {
        biased;
        has_responded = ask => has_responded,
        () = env.clock.sleep(RESPONSE_TIMEOUT) => false,
    }
}
