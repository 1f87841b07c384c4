//! Finishes deletions whose broker failed or died.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_log::trouble::Trouble;
use magnetar_common::metadata::Version;
use magnetar_common::shutdown::Signal;

use crate::namespace::{LoadError, StoreError, Target};
use crate::service::BrokerService;
use crate::service::partitions::ChangeError;

/// The pause between two reads of the marks. A deletion is resumed when two reads in a row find its mark.
const INTERVAL: Duration = Duration::from_secs(3);

/// Deletions that are resumed at the same time.
const AT_A_TIME: usize = 16;

static UNFINISHED: Trouble = Trouble::new("finish an interrupted deletion");

/// The marks that the previous round found.
pub(super) type Seen = HashMap<Target, Version>;

/// Runs until `stop` is given. In a cluster only the leader reads the marks.
pub async fn resume_deletions(service: Arc<BrokerService>, stop: Signal) {
    let rounds = async {
        let mut seen = Seen::new();
        loop {
            if service.cluster.as_ref().is_none_or(|cluster| cluster.is_leader()) {
                seen = round(&service, &seen).await;
            }
            service.clock.sleep(INTERVAL).await;
        }
    };
    tokio::select! {
        () = stop.given() => {}
        () = rounds => {}
    }
}

pub(super) async fn round(service: &Arc<BrokerService>, seen: &Seen) -> Seen {
    let targets = service.store.marked().await.unwrap_or_else(|error| {
        tracing::debug!(%error, "could not list the deletions in progress; the next round retries");
        Vec::new()
    });
    let visit = |target: Target| async move {
        let failed = |error: &ChangeError| UNFINISHED.failed(service.clock.now(), &target.to_string(), error);
        let mark =
            service.store.mark_of(&target).await.map_err(ChangeError::from).inspect_err(failed).ok()??;
        let version = mark.version;
        if seen.get(&target) == Some(&version) {
            match service.carry_out(mark).await {
                Ok(()) => {
                    UNFINISHED.worked();
                    tracing::info!("finished the deletion of {target}");
                }
                // The deletion was not forced, and it has been withdrawn.
                Err(ChangeError::Here(LoadError::Store(StoreError::NotEmpty(_)))) => {}
                Err(error) => failed(&error),
            }
        }
        Some((target, version))
    };
    stream::iter(targets)
        .map(visit)
        .buffer_unordered(AT_A_TIME)
        .filter_map(std::future::ready)
        .collect()
        .await
}
