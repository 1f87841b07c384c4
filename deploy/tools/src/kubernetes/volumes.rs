//! Raises each claim to the size that its StatefulSet declares, because a claim template cannot be changed.

use std::collections::BTreeSet;

use super::api::Api;
use super::sets::Set;

/// Returns the failures, such as a storage class that forbids expansion. None of them keeps another claim from growing.
pub(super) async fn grow_to_declared_sizes(api: &Api, sets: &[Set]) -> BTreeSet<String> {
    let mut failures = BTreeSet::new();
    for set in sets {
        let sizes = match set.declared_sizes() {
            Ok(sizes) => sizes,
            Err(error) => {
                failures.insert(format!("{error:#}"));
                continue;
            }
        };
        for (template, size) in sizes {
            for claim in set.claims_in_use(&template) {
                if claim.requested() >= size {
                    continue;
                }
                match api.resize(claim, size).await {
                    Ok(()) => tracing::info!("growing claim {} to its declared size of {size}", claim.name()),
                    Err(error) => {
                        failures.insert(format!("{error:#}"));
                    }
                }
            }
        }
    }
    failures
}
