//! The other brokers, as the ownership of bundles needs them.

use futures::future::BoxFuture;
use magnetar_common::bundles::BundleRange;
use magnetar_common::topic_name::NamespaceName;

use super::handover::HandOver;
use crate::balance::BrokerRecord;

/// Calls other brokers. An error says why there is no answer, or what it was.
pub trait Peers: Send + Sync + 'static {
    /// The broker's load with that of each of its bundles. Earlier versions have no answer: their registrations hold all of it.
    /// The default also has none, which keeps implementations of `Neighbours`, this trait's former name, compiling.
    fn load_of<'a>(&'a self, _broker: &'a BrokerRecord) -> BoxFuture<'a, Result<BrokerRecord, String>> {
        Box::pin(async { Err("this implementation cannot ask a broker for its load".to_owned()) })
    }

    /// Has the broker take the bundle over. After an error it may have taken it all the same.
    fn take_over<'a>(
        &'a self,
        broker: &'a BrokerRecord,
        namespace: &'a NamespaceName,
        range: BundleRange,
        request: &'a HandOver,
    ) -> BoxFuture<'a, Result<(), String>>;
}
