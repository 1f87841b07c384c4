//! Provides the checks that the isolation cases share: another tenant is served, and all accounts return to zero.

use std::time::Duration;

use magnetar_broker_metadata::namespace::SYSTEM_TENANT;
use magnetar_broker_topic::accounts::{Account, Limit, Purpose};
use serde_json::Value;

use super::driver::Driver;
use super::limits::payload;
use super::site::{BETA, TestBroker, until};

/// A message size above the memory that every account is guaranteed.
const MESSAGE_BYTES: usize = 300 << 10;
/// Time after which the transactions and group members of the cases have expired.
pub(super) const EXPIRY_SECONDS: u64 = 60;
/// Real-time timeout for the release of all charges. It is shorter than a case's, so that a failure lists what is left.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// A consumer of the tenant `beta`.
pub(super) struct Bystander<D>(D);

impl<D: Driver> Bystander<D> {
    pub(super) async fn start(site: &TestBroker) -> Self {
        let mut bystander = Self(site.consumer("beta", BETA).await);
        bystander.assert_served(site).await;
        bystander
    }

    /// Checks that a new connection can publish a message, and that the consumer receives it.
    pub(super) async fn assert_served(&mut self, site: &TestBroker) {
        let message = payload(MESSAGE_BYTES);
        assert_eq!(site.producer::<D>("beta", BETA).await.publish(BETA, &message).await, Ok(()));
        let received = site.while_time_passes(self.0.receive()).await;
        assert_eq!(received.map(|received| received.len()), Ok(MESSAGE_BYTES));
    }
}

/// Describes each charge and each count of an account that is not zero.
pub(super) fn holdings(account: &Account) -> Vec<String> {
    let charges = Purpose::ALL.map(|purpose| (account.held(purpose) as u64, "bytes for", purpose.name()));
    let counts = Limit::ALL.map(|limit| (account.counted(limit), "counted as", limit.name()));
    let held = charges.into_iter().chain(counts).filter(|(amount, ..)| *amount > 0);
    held.map(|(amount, unit, name)| format!("{}: {amount} {unit} {name}", account.owner())).collect()
}

/// Deletes the namespaces of both tenants, checks that every account returns to zero, and stops the broker. The caller
/// has dropped its clients.
pub(super) async fn assert_all_is_released(site: TestBroker) {
    for tenant in ["acme", "beta"] {
        let path = format!("namespaces/{tenant}/shop?force=true");
        site.while_time_passes(site.admin("DELETE", &path, Value::Null)).await;
    }
    site.pass_seconds(2 * EXPIRY_SECONDS).await;
    let service = site.broker.service();
    // The topics of the brokers' own coordinators stay, loaded or not.
    let system = service.accounts.of_tenant(SYSTEM_TENANT);
    let is_lasting =
        |held: &String| held.starts_with(&format!("{}:", system.owner())) && held.ends_with("topics");
    let held =
        || Vec::from_iter(service.accounts.all().iter().flat_map(holdings).filter(|held| !is_lasting(held)));
    let _ = tokio::time::timeout(RELEASE_TIMEOUT, site.while_time_passes(until(|| held().is_empty()))).await;
    assert_eq!(held(), [""; 0]);
    site.stop().await;
}
