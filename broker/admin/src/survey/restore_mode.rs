//! Reports the restore mode, as an alert of the overview and as metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_common::metadata::MetadataError;
use magnetar_common::restore_mode;

use super::Alert;

/// Timeout for reading the bookies that the mode waits for.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the pending bookies, or `None` if the mode is off. The store is read only while the mode is on.
async fn pending(node: &Node) -> Option<Result<BTreeSet<String>, MetadataError>> {
    if !node.ledgers.as_ref()?.is_in_restore_mode() {
        return None;
    }
    let read = async {
        match restore_mode::read(&node.metadata, &node.clock).await? {
            Some(mode) => mode.pending(&node.metadata).await.map(Some),
            None => Ok(None),
        }
    };
    tokio::select! {
        pending = read => pending.transpose(),
        () = node.clock.sleep(READ_TIMEOUT) => {
            Some(Err(MetadataError::Unavailable(format!("no response within {READ_TIMEOUT:?}"))))
        }
    }
}

pub(crate) async fn alert(node: &Node) -> Option<Alert> {
    let state = match pending(node).await? {
        Ok(pending) => restore_mode::describe_pending(&pending),
        Err(error) => error.to_string(),
    };
    Some(Alert {
        what: "The cluster is in restore mode".to_owned(),
        advice: format!(
            "no disk space is freed and some topics cannot open; {state}; start any bookie that is not running, or \
             see `magnetar bookie restore-mode status`"
        ),
        topic: None,
        is_failure: true,
    })
}

pub(crate) fn metric(node: &Node) -> Metric {
    let is_on = node.ledgers.as_ref().is_some_and(|ledgers| ledgers.is_in_restore_mode());
    Metric {
        name: "magnetar_restore_mode",
        help: "1 from a restore of the metadata store until every bookie has compared its ledgers",
        values: vec![(Vec::new(), is_on.into())],
    }
}
