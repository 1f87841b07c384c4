//! Defines the calls that bundle ownership makes to other brokers.

use futures::future::BoxFuture;
use magnetar_common::bundles::BundleRange;
use magnetar_common::topic_name::NamespaceName;

use super::handover::HandOver;
use crate::balance::BrokerRecord;

/// A client for calls to other brokers. An error describes the connection failure or the other broker's error
/// response.
pub trait Peers: Send + Sync + 'static {
    /// Fetches a broker's load report, including the statistics of each bundle.
    fn load_of<'a>(&'a self, broker: &'a BrokerRecord) -> BoxFuture<'a, Result<BrokerRecord, String>>;

    /// Asks the broker to take over the bundle. After an error, the takeover may still have happened.
    fn take_over<'a>(
        &'a self,
        broker: &'a BrokerRecord,
        namespace: &'a NamespaceName,
        range: BundleRange,
        request: &'a HandOver,
    ) -> BoxFuture<'a, Result<(), String>>;
}
