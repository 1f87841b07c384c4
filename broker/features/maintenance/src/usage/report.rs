//! Sums the tallies of a month for each tenant, and says why they may be incomplete. No IO.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::month::Month;
use super::records::Tally;

/// The usage of one month.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UsageReport {
    /// The month in UTC, such as `2027-01`.
    pub month: String,
    /// Whether the month has ended. The figures of the current month lag by the brokers' interval of writing.
    pub is_over: bool,
    /// The reasons why some figures may be too low. The list is empty if they are complete.
    pub incomplete: Vec<String>,
    /// The total of each tenant, followed by its namespaces.
    pub rows: Vec<UsageRow>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UsageRow {
    pub tenant: String,
    /// The namespace with its tenant, or null in a tenant's total.
    pub namespace: Option<String>,
    pub messages_in: u64,
    pub bytes_in: u64,
    pub messages_out: u64,
    pub bytes_out: u64,
    /// The bytes of all copies on the bookies and of the offloaded ledgers, at the month's last measurement.
    pub stored_bytes: u64,
    /// The stored bytes, multiplied by the hours for which they were stored.
    pub stored_byte_hours: u64,
    /// Whether none of the report's reasons applies to this row.
    pub is_complete: bool,
}

impl UsageRow {
    fn add_from(&mut self, other: &UsageRow) {
        self.messages_in = self.messages_in.saturating_add(other.messages_in);
        self.bytes_in = self.bytes_in.saturating_add(other.bytes_in);
        self.messages_out = self.messages_out.saturating_add(other.messages_out);
        self.bytes_out = self.bytes_out.saturating_add(other.bytes_out);
        self.stored_bytes = self.stored_bytes.saturating_add(other.stored_bytes);
        self.stored_byte_hours = self.stored_byte_hours.saturating_add(other.stored_byte_hours);
        self.is_complete &= other.is_complete;
    }
}

/// Builds a report from the tallies by `tenant/namespace`. The `gaps` apply to all of them.
pub(super) fn build(
    month: Month,
    tallies: BTreeMap<String, Option<Tally>>,
    gaps: BTreeSet<&'static str>,
    now_ms: u64,
) -> UsageReport {
    let until_ms = now_ms.min(month.end_ms());
    let mut own_reasons = BTreeSet::new();
    let mut by_tenant = BTreeMap::<String, Vec<UsageRow>>::new();
    for (name, tally) in tallies {
        let Tally { traffic, stored } = tally.unwrap_or_default();
        let reason = if tally.is_none() {
            Some("the record of a namespace is damaged, so its usage is missing")
        } else if stored.is_some_and(|level| !level.is_exact) {
            Some("the last measurement of storage did not cover the open ledger of every topic")
        } else {
            None
        };
        own_reasons.extend(reason);
        let tenant = name.split('/').next().unwrap_or_default().to_owned();
        by_tenant.entry(tenant.clone()).or_default().push(UsageRow {
            tenant,
            namespace: Some(name),
            messages_in: traffic.messages_in,
            bytes_in: traffic.bytes_in,
            messages_out: traffic.messages_out,
            bytes_out: traffic.bytes_out,
            stored_bytes: stored.map_or(0, |level| level.bytes),
            stored_byte_hours: stored.map_or(0, |level| level.byte_hours_until(until_ms)),
            is_complete: gaps.is_empty() && reason.is_none(),
        });
    }
    let mut rows = Vec::new();
    for (tenant, namespaces) in by_tenant {
        let mut total = UsageRow { tenant, is_complete: true, ..UsageRow::default() };
        for row in &namespaces {
            total.add_from(row);
        }
        rows.push(total);
        rows.extend(namespaces);
    }
    let incomplete = gaps.into_iter().chain(own_reasons).map(str::to_owned).collect();
    UsageReport { month: month.to_string(), is_over: now_ms >= month.end_ms(), incomplete, rows }
}
