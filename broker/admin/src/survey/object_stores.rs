//! Collects the brokers' failing object stores for the overview. It sends no request to a store.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::StreamExt;
use magnetar_broker_cluster::balance::BrokerRecord;
use magnetar_broker_cluster::calls::{Answer, Endpoint, Route};
use magnetar_broker_cluster::node::Node;

use super::{Alert, Summary};

pub(crate) const FAILING: Endpoint<(), Vec<String>> = Endpoint::new(Route::FailingStores);
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct Report {
    broker: String,
    /// The names of the broker's failing stores, or the reason why they are unknown.
    failing: Result<Vec<String>, String>,
}

/// Returns the names of the stores to which this broker's latest request has failed.
pub(crate) fn failing(node: &Node) -> Vec<String> {
    let stores = node.tier.iter().flat_map(|tier| tier.stores());
    stores.filter(|store| store.health().is_failing).map(|store| store.info.name.clone()).collect()
}

/// Returns the reports of this broker and of `others`.
pub(crate) async fn reports(node: &Node, others: Vec<BrokerRecord>) -> Vec<Report> {
    let call = FAILING.call(&()).within(PEER_TIMEOUT);
    let report = |(broker, answer): (BrokerRecord, Answer<_>)| Report {
        broker: broker.broker_id,
        failing: answer.required().map_err(|error| error.to_string()),
    };
    let mut reports: Vec<Report> = node.calls.call_each(others, &call).map(report).collect().await;
    reports.push(Report { broker: crate::cluster::brokers::id(node).into(), failing: Ok(failing(node)) });
    reports.sort_by(|a, b| a.broker.cmp(&b.broker));
    reports
}

pub(super) fn alerts(reports: &[Report], summary: &Summary) -> Vec<Alert> {
    let mut by_store = BTreeMap::<&str, Vec<&str>>::new();
    let mut unknown = Vec::new();
    for Report { broker, failing } in reports {
        match failing {
            Ok(stores) => {
                for store in stores {
                    by_store.entry(store.as_str()).or_default().push(broker.as_str());
                }
            }
            // A broker that does not respond at all has its own alert.
            Err(_) if summary.brokers.iter().any(|known| known.id == *broker && known.error.is_some()) => {}
            Err(reason) => unknown.push(Alert {
                what: format!("The state of the object stores of broker {broker} is unknown"),
                advice: format!("{reason}; check its log, or upgrade it if it runs an earlier release"),
                topic: None,
                is_failure: false,
            }),
        }
    }
    let failing = by_store.into_iter().map(|(store, brokers)| Alert {
        what: "An object store is failing".into(),
        advice: format!(
            "requests to store {store} fail, which stops offloading, backups and reads of offloaded ledgers; \
             the error is in the log of {}",
            brokers.join(", ")
        ),
        topic: None,
        is_failure: true,
    });
    failing.chain(unknown).collect()
}
