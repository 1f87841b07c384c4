//! Remembers the latest refusals, because several protocols cannot tell their clients which permission was missing.

use std::collections::VecDeque;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::caller::Party;
use super::{Access, Caller, Permission, Verdict};
use crate::namespace::StoreError;

const REFUSALS_MAX: usize = 256;
/// Maximum number of refusals of one role, so that one client cannot push out those of all others.
const REFUSALS_PER_ROLE_MAX: usize = 16;
const REQUEST_BYTES_MAX: usize = 1 << 10;

/// A request that a role was refused, once or repeatedly.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Refusal {
    pub role: String,
    pub host: Option<std::net::IpAddr>,
    pub tenant: Option<String>,
    /// The text that completes "the role may not".
    pub request: String,
    pub reason: String,
    pub count: u64,
    pub last_time_ms: u64,
}

/// The refusals of this broker, oldest first.
#[derive(Default)]
pub(super) struct Recent(Mutex<VecDeque<Refusal>>);

impl Recent {
    pub(super) fn add(&self, party: &Party, permission: &Permission, verdict: &Verdict, now_ms: u64) {
        let mut request = permission.action().to_string();
        request.truncate(request.floor_char_boundary(REQUEST_BYTES_MAX));
        let mut refusals = self.0.lock();
        let of_role = Vec::from_iter((0..refusals.len()).filter(|at| refusals[*at].role == party.role));
        let mut count = 1;
        if let Some(&at) = of_role.iter().find(|at| refusals[**at].request == request) {
            count += refusals.remove(at).map_or(0, |earlier| earlier.count);
        } else if of_role.len() >= REFUSALS_PER_ROLE_MAX {
            refusals.remove(of_role[0]);
        } else if refusals.len() >= REFUSALS_MAX {
            refusals.pop_front();
        }
        refusals.push_back(Refusal {
            role: party.role.clone(),
            host: party.host,
            tenant: permission.tenant().map(str::to_owned),
            request,
            reason: verdict.to_string(),
            count,
            last_time_ms: now_ms,
        });
    }
}

impl Access {
    /// Returns the latest refusals of this broker.
    pub fn refusals(&self) -> Vec<Refusal> {
        self.refusals.0.lock().iter().cloned().collect()
    }

    /// Returns the refusals in the tenants that the caller administers, newest first.
    pub async fn visible_refusals(
        &self,
        caller: &Caller,
        all: Vec<Refusal>,
    ) -> Result<Vec<Refusal>, StoreError> {
        let mut administered = self.administered_by(caller);
        let mut visible = Vec::new();
        for refusal in all {
            if administered.includes(refusal.tenant.as_deref()).await? {
                visible.push(refusal);
            }
        }
        visible.sort_by_key(|refusal| std::cmp::Reverse(refusal.last_time_ms));
        Ok(visible)
    }
}
