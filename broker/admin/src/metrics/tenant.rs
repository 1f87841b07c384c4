//! Serves the metrics of one tenant. One response covers all brokers, because a tenant may not learn which brokers exist.
//!
//! A series is shown only if its labels name the tenant and no other. A new metric without such a label stays hidden.
//! The series of other tenants are dropped before they are encoded, because that is most of the cost.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};
use std::sync::Arc;

use axum::http::StatusCode;
use futures::future::join;
use magnetar_broker_cluster::calls::{Endpoint, Route};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_common::topic_name::NamespaceName;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};

use super::families::BACKLOG_AGE;
use super::{accounts, kafka, parse_line, protocols, response, topics, traffic};
use crate::Service;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Tenant;
use crate::http::responses::MetricsText;

/// The route at which a broker returns its own part of a tenant's metrics.
pub(crate) const OWN_PART: Endpoint<String, Vec<Family>> = Endpoint::new(Route::TenantMetrics);

/// The gauge that counts what a response lacks, by kind.
const OMITTED: &str = "magnetar_metrics_omitted";

/// The series of one metric.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Family {
    /// The lines with the metric's help text and type.
    header: String,
    /// The value of each series, by its name with its labels.
    series: BTreeMap<String, f64>,
}

impl Family {
    fn omitted(kind: &str, count: usize) -> Family {
        let help = "Number of objects whose series this response lacks.";
        Family {
            header: format!("# HELP {OMITTED} {help}\n# TYPE {OMITTED} gauge\n"),
            series: BTreeMap::from([(format!("{OMITTED}{{kind=\"{kind}\"}}"), count as f64)]),
        }
    }

    /// An unknown number of bundles counts as one, so that the response does not look complete.
    fn omitted_bundles(count: Option<usize>) -> Family {
        Family::omitted("bundles", count.unwrap_or(1))
    }
}

pub(crate) async fn scrape(service: Service, Tenant(tenant): Tenant) -> AdminResult<MetricsText> {
    let _permit = service.searches.admit(&tenant, "metrics").map_err(|_| {
        let reason = "too many scrapes of this tenant's metrics are in progress on this broker; retry later";
        AdminError::new(StatusCode::TOO_MANY_REQUESTS, reason)
    })?;
    service.store.tenant(&tenant).await?.ok_or_else(|| AdminError::not_found(format!("tenant {tenant}")))?;
    let call = OWN_PART.call(&tenant);
    let own = own_part(Arc::clone(&service.0), tenant.clone()).await?;
    let unowned = service.inventory.unowned_bundles();
    let (mut all, unowned) = join(service.calls.gather(own, call), unowned).await;
    let unowned = unowned.map(|namespaces| namespaces.iter().filter(|name| name.tenant() == tenant).count());
    all.items.push(Family::omitted_bundles(unowned));
    all.items.push(Family::omitted("brokers", all.unreachable.len()));
    Ok(MetricsText(response(render(all.items))))
}

pub(crate) async fn own_part(service: Arc<BrokerService>, tenant: String) -> AdminResult<Vec<Family>> {
    // Every broker may ask at once, each for as many scrapes as it admits.
    let _turn = service.searches.wait_for_turn(&tenant, "part of metrics").await;
    let stopping = || AdminError::internal("the broker is stopping");
    let is_selected = |name: &NamespaceName| name.tenant() == tenant;
    let (census, uninspected) = service.inventory.census_with_gaps(is_selected).await.ok_or_else(stopping)?;
    let recorded = topics::record(&service, &census, Some(tenant.as_str())).await.ok_or_else(stopping)?;
    let mut registry = Registry::default();
    let mut omitted = vec![
        Family::omitted_bundles(uninspected),
        Family::omitted("topics", recorded.omitted_topics),
        Family::omitted("subscriptions", recorded.omitted_subscriptions),
    ];
    let mut metrics = protocols::metrics(&service, &census, usize::MAX).await;
    metrics.extend(accounts::storage_metrics(&service, usize::MAX));
    metrics.extend(traffic::metrics(&service.meters, usize::MAX));
    keep_own(&mut metrics, &tenant);
    if service.serves(crate::readers::kafka_groups::PROTOCOL) {
        let loaded = &recorded.statistics.loaded;
        let kafka =
            kafka::register_all(&mut registry, &service, &census, loaded, Some(tenant.as_str())).await;
        omitted.extend(kafka.by_kind().map(|(kind, count)| Family::omitted(kind, count)));
    }
    protocols::register(&mut registry, metrics);
    let text = recorded.families.render(&registry).map_err(AdminError::internal)?;
    let mut families = select(&text, &tenant);
    families.append(&mut omitted);
    Ok(families)
}

/// Drops the values that do not belong to the tenant.
fn keep_own(metrics: &mut [Metric], tenant: &str) {
    for metric in metrics {
        let name = metric.name;
        metric.values.retain(|(labels, _)| {
            belongs_to(tenant, name, labels.iter().map(|(label, value)| (*label, value.as_str())))
        });
    }
}

/// Returns the series of an exposition that belong to the tenant. A group's series may name another tenant's topic.
fn select(exposition: &str, tenant: &str) -> Vec<Family> {
    let mut families = Vec::<Family>::new();
    for line in exposition.lines() {
        if line.starts_with("# HELP ") {
            families.push(Family::default());
        }
        let Some(family) = families.last_mut() else { continue };
        if line.starts_with("# HELP ") || line.starts_with("# TYPE ") {
            family.header.extend([line, "\n"]);
        } else if let Some((name, labels, value)) = parse_line(line)
            && belongs_to(tenant, &name, labels.iter().map(|(label, value)| (label.as_str(), value.as_str())))
            && let Some((series, _)) = line.rsplit_once(' ')
        {
            family.series.insert(series.to_owned(), value);
        }
    }
    families.retain(|family| !family.series.is_empty());
    families
}

/// Returns whether the labels of a series name the tenant and no other.
fn belongs_to<'a>(tenant: &str, metric: &str, labels: impl Iterator<Item = (&'a str, &'a str)>) -> bool {
    let first_part = |name: &str| name.split('/').next().unwrap_or_default().to_owned();
    let mut tenants = BTreeSet::new();
    for (label, value) in labels {
        let named = match label {
            "namespace" => first_part(value),
            "name" if metric.starts_with("magnetar_storage_quota_") => first_part(value),
            "topic" => match value.split_once("://") {
                Some((_, path)) => first_part(path),
                None => continue,
            },
            // The virtual hosts of the default tenant are named without it.
            "vhost" if value == "/" || !value.contains('/') => {
                NamespaceName::default_namespace().tenant().to_owned()
            }
            "vhost" => first_part(value),
            _ => continue,
        };
        tenants.insert(named);
    }
    tenants.len() == 1 && tenants.contains(tenant)
}

/// Adds up the parts of all brokers, because a series such as a namespace's count of topics has a part on each. Of the
/// ages of the topics that are not named, the greatest counts.
fn render(parts: Vec<Family>) -> Result<String, fmt::Error> {
    // Brokers of two releases can have different help texts, so the metric's name is the key.
    let mut families = BTreeMap::<String, Family>::new();
    for Family { header, series } in parts {
        let name = header.split(' ').nth(2).unwrap_or_default().to_owned();
        let is_age = name == BACKLOG_AGE;
        let family = families.entry(name).or_insert_with(|| Family { header, series: BTreeMap::new() });
        for (series, value) in series {
            let merged = family.series.entry(series).or_default();
            *merged = if is_age { value.max(*merged) } else { *merged + value };
        }
    }
    let mut text = String::new();
    for Family { header, series } in families.values() {
        text.push_str(header);
        for (series, value) in series {
            writeln!(text, "{series} {value}")?;
        }
    }
    writeln!(text, "# EOF")?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPOSITION: &str = r#"# HELP up Up.
# TYPE up gauge
up{cluster="shop"} 1
# HELP lag Lag.
# TYPE lag gauge
lag{namespace="shop/eu",topic="persistent://shop/eu/a b"} 2
lag{namespace="rival/eu",topic="persistent://shop/eu/a"} 3
lag{namespace="shop/eu",topic="persistent://rival/eu/a"} 4
lag{namespace="shopping/eu"} 5
lag{vhost="shop",queue="shop/eu"} 6
lag{vhost="shop/eu",queue="q"} 7
lag{name="shop"} 8
# EOF
"#;

    #[test]
    fn the_values_of_other_tenants_are_dropped_before_they_are_encoded() {
        let value = |label: &'static str, name: &str, number: u64| (vec![(label, name.to_owned())], number);
        let values =
            vec![value("vhost", "rival/eu", 1), value("vhost", "shop/eu", 2), value("kind", "shop", 3)];
        let mut metrics = [Metric { name: "depth", help: "Depth", values }];
        keep_own(&mut metrics, "shop");
        assert_eq!(metrics[0].values, [value("vhost", "shop/eu", 2)]);
    }

    #[test]
    fn a_tenant_gets_the_sums_of_the_series_that_name_only_it() {
        let mut parts = select(EXPOSITION, "shop");
        parts.extend(select(EXPOSITION, "shop"));
        parts.push(Family::omitted("brokers", 1));
        parts.extend([Some(2), Some(0), None].map(Family::omitted_bundles));
        let text = render(parts).unwrap();
        let expected = [
            r#"lag{namespace="shop/eu",topic="persistent://shop/eu/a b"} 4"#,
            r#"lag{vhost="shop/eu",queue="q"} 14"#,
            r#"magnetar_metrics_omitted{kind="brokers"} 1"#,
            r#"magnetar_metrics_omitted{kind="bundles"} 3"#,
        ];
        assert_eq!(Vec::from_iter(text.lines().filter(|line| !line.starts_with('#'))), expected);
        assert!(text.starts_with("# HELP lag Lag.\n# TYPE lag gauge\nlag{"), "{text}");
    }
}
