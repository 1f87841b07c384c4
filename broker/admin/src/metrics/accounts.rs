//! Reports what each tenant or role holds on this broker.

use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_topic::accounts::{Accounts, Limit, Owner, Purpose};

use super::protocols::keep_largest;

/// Returns the metrics of the accounts, each with its `most` largest amounts. An amount of zero is left out.
pub(super) fn metrics(accounts: &Accounts, most: usize) -> Vec<Metric> {
    let mut memory = Vec::new();
    let mut objects = Vec::new();
    for account in accounts.all() {
        let owner = match account.owner() {
            Owner::Tenant(name) => ("tenant", name.to_string()),
            Owner::Role(name) => ("role", name.to_string()),
        };
        for purpose in Purpose::ALL {
            memory.push((
                vec![owner.clone(), ("purpose", purpose.name().into())],
                account.held(purpose) as u64,
            ));
        }
        for limit in Limit::ALL {
            objects.push((vec![owner.clone(), ("kind", limit.name().into())], account.counted(limit)));
        }
    }
    memory.retain(|(_, bytes)| *bytes > 0);
    objects.retain(|(_, count)| *count > 0);
    let omitted = keep_largest(&mut memory, most) + keep_largest(&mut objects, most);
    let shares = Purpose::ALL
        .map(|purpose| (vec![("purpose", purpose.name().into())], accounts.share(purpose) as u64));
    vec![
        Metric {
            name: "magnetar_account_bytes",
            help: "Memory that a tenant or role holds on this broker",
            values: memory,
        },
        Metric {
            name: "magnetar_account_share_bytes",
            help: "Memory that one tenant or role may hold on this broker",
            values: shares.into(),
        },
        Metric {
            name: "magnetar_account_objects",
            help: "Amount that counts against a tenant's limit",
            values: objects,
        },
        Metric::omitted("account_amounts", omitted),
    ]
}

/// Returns the `most` fullest storage quotas and the usage under them. Only the leader reports them, so that they can be
/// summed.
pub(super) fn storage_metrics(service: &BrokerService, most: usize) -> Vec<Metric> {
    let mut accounts =
        Vec::from_iter(service.storage.quotas.usage().into_iter().filter(|_| service.is_leader()));
    let omitted = Metric::keep_first(&mut accounts, most, |one, other| {
        let [one_part, other_part] = [&one.1, &other.1]
            .map(|usage| usage.used_bytes.unwrap_or(0) as f64 / usage.quota_bytes.max(1) as f64);
        other_part.total_cmp(&one_part).then_with(|| one.0.cmp(&other.0))
    });
    let mut quotas = Vec::new();
    let mut used = Vec::new();
    for (account, usage) in accounts {
        let kind = if account.contains('/') { "namespace" } else { "tenant" };
        let labels = vec![("kind", kind.to_owned()), ("name", account)];
        used.extend(usage.used_bytes.map(|bytes| (labels.clone(), bytes)));
        quotas.push((labels, usage.quota_bytes));
    }
    vec![
        Metric {
            name: "magnetar_storage_quota_bytes",
            help: "Bytes that a tenant or namespace may store on the bookies",
            values: quotas,
        },
        Metric {
            name: "magnetar_storage_quota_used_bytes",
            help: "Bytes that a tenant or namespace with a quota stores on the bookies",
            values: used,
        },
        Metric::omitted("storage_quotas", omitted),
    ]
}
