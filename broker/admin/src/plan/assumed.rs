//! Describes the other changes of a series, so that one change of it can be planned against the state after them.

use std::str::FromStr;

use magnetar_common::pools::PoolName;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Params;

const IS_NEW: &str = "assumeNew";
const BOOKIE_POOL: &str = "assumeBookiePool";
const REPLICAS_MAX: &str = "assumeMaxReplicas";
const ENSEMBLE: &str = "assumeEnsemble";

/// The values that a plan uses in place of the stored ones. A change itself never reads them.
#[derive(Clone, Debug, Default)]
pub struct Assumed {
    /// Whether the tenant or the namespace whose pool is set is created first.
    pub is_new: bool,
    /// The pool of bookies that is in force for the tenant or the namespace.
    pub bookie_pool: Option<PoolName>,
    /// The tenant's cap on replicas, where 0 is no cap.
    pub replicas_max: Option<u32>,
    /// The ensemble of the namespace's persistence policy.
    pub ensemble: Option<u32>,
}

impl Assumed {
    pub(crate) fn of(params: &Params) -> AdminResult<Assumed> {
        Ok(Assumed {
            is_new: params.flag(IS_NEW),
            bookie_pool: parse(params, BOOKIE_POOL)?,
            replicas_max: parse(params, REPLICAS_MAX)?,
            ensemble: parse(params, ENSEMBLE)?,
        })
    }

    /// Returns the query string for a request for a plan, with its question mark.
    pub fn query(&self) -> String {
        let mut parts = vec![format!("?{IS_NEW}={}", self.is_new)];
        parts.extend(self.bookie_pool.as_ref().map(|pool| format!("{BOOKIE_POOL}={pool}")));
        parts.extend(self.replicas_max.map(|max| format!("{REPLICAS_MAX}={max}")));
        parts.extend(self.ensemble.map(|ensemble| format!("{ENSEMBLE}={ensemble}")));
        parts.join("&")
    }
}

fn parse<T: FromStr>(params: &Params, name: &str) -> AdminResult<Option<T>> {
    let Some(text) = params.get(name) else { return Ok(None) };
    text.parse().map(Some).map_err(|_| AdminError::bad_request(format!("{text:?} is not a valid {name}")))
}
