//! Defines the limits on the numbers of a tenant's objects, which operators set in resource groups.

use std::collections::HashMap;

use serde_json::Value;

use super::Owner;

/// A kind of object whose number is limited for each tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Connections,
    Groups,
    Queues,
    Exchanges,
    Bindings,
    MetadataBytes,
}

impl Limit {
    pub const ALL: [Limit; 6] = [
        Limit::Connections,
        Limit::Groups,
        Limit::Queues,
        Limit::Exchanges,
        Limit::Bindings,
        Limit::MetadataBytes,
    ];

    /// Returns the name of the limit in the record of a resource group.
    pub fn setting(self) -> &'static str {
        match self {
            Limit::Connections => "maxConnectionsPerTenant",
            Limit::Groups => "maxGroupsPerTenant",
            Limit::Queues => "maxQueuesPerTenant",
            Limit::Exchanges => "maxExchangesPerTenant",
            Limit::Bindings => "maxBindingsPerTenant",
            Limit::MetadataBytes => "maxMetadataBytesPerTenant",
        }
    }

    /// Returns the name for metrics.
    pub fn name(self) -> &'static str {
        match self {
            Limit::Connections => "connections",
            Limit::Groups => "groups",
            Limit::Queues => "queues",
            Limit::Exchanges => "exchanges",
            Limit::Bindings => "bindings",
            Limit::MetadataBytes => "metadata_bytes",
        }
    }

    pub(super) fn description(self) -> &'static str {
        match self {
            Limit::Connections => "connections to one broker",
            Limit::Groups => "consumer and producer groups on one broker",
            Limit::MetadataBytes => {
                "bytes of topics, subscriptions, schemas, exchanges, queues, bindings, users, rules and other definitions"
            }
            other => other.name(),
        }
    }

    fn built_in(self) -> u64 {
        match self {
            // The broker derives this default from its own limit on connections.
            Limit::Connections => u64::MAX,
            Limit::Groups | Limit::Queues | Limit::Exchanges => 100_000,
            Limit::Bindings => 1_000_000,
            Limit::MetadataBytes => 256 << 20,
        }
    }
}

/// The limits that one resource group sets, indexed by [`Limit`].
type Values = [Option<u64>; Limit::ALL.len()];

fn values_of(record: &Value) -> Values {
    Limit::ALL.map(|limit| record[limit.setting()].as_u64().filter(|max| *max > 0))
}

/// The limits of all tenants. A tenant has the lower of its own value and the cluster's, and the default if neither is set.
pub struct Limits {
    defaults: [u64; Limit::ALL.len()],
    of_cluster: Values,
    of_tenants: HashMap<String, Values>,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            defaults: Limit::ALL.map(Limit::built_in),
            of_cluster: Values::default(),
            of_tenants: HashMap::new(),
        }
    }
}

impl Limits {
    pub fn set_default(&mut self, limit: Limit, max: u64) {
        self.defaults[limit as usize] = max;
    }

    /// Takes the limits from the record of the cluster's resource group, which is null if there is none.
    pub fn set_cluster(&mut self, record: &Value) {
        self.of_cluster = values_of(record);
    }

    /// Takes the limits from the record of a tenant's resource group, which is null if there is none.
    pub fn set_tenant(&mut self, tenant: &str, record: &Value) {
        let values = values_of(record);
        if values == Values::default() {
            self.of_tenants.remove(tenant);
        } else {
            self.of_tenants.insert(tenant.to_owned(), values);
        }
    }

    /// Returns the tenants that have limits of their own.
    pub fn tenants(&self) -> Vec<String> {
        self.of_tenants.keys().cloned().collect()
    }

    pub(super) fn of(&self, owner: &Owner, limit: Limit) -> u64 {
        let index = limit as usize;
        let Owner::Tenant(tenant) = owner else { return self.defaults[index] };
        let own = self.of_tenants.get(&**tenant).and_then(|values| values[index]);
        own.into_iter().chain(self.of_cluster[index]).min().unwrap_or(self.defaults[index])
    }
}
