//! Decides which names in grants and rules meant only users that are being deleted. No IO.

use std::collections::BTreeSet;

use super::record::{local_name, tenant_role};
use crate::namespace::RemovedRoles;

/// The roles that lose their last user.
pub struct EndedRoles {
    ended: BTreeSet<String>,
    /// The roles that other users keep. Only those that share a local name with an ended role matter.
    kept: BTreeSet<String>,
}

impl EndedRoles {
    pub(super) fn new(leaving: &BTreeSet<String>, kept: BTreeSet<String>) -> Self {
        EndedRoles { ended: leaving.difference(&kept).cloned().collect(), kept }
    }

    pub fn is_empty(&self) -> bool {
        self.ended.is_empty()
    }
}

impl RemovedRoles for EndedRoles {
    /// While a user has the role `tenant:TENANT/NAME`, `NAME` means only that role.
    fn includes_grantee(&self, tenant: &str, name: &str) -> bool {
        let of_tenant = tenant_role(tenant, name);
        self.ended.contains(&of_tenant) || (self.ended.contains(name) && !self.kept.contains(&of_tenant))
    }

    /// Among the administrators, `NAME` means both roles.
    fn includes_administrator(&self, tenant: &str, name: &str) -> bool {
        self.includes_grantee(tenant, name) && !self.kept.contains(name)
    }

    fn may_be_named_in(&self, record: &[u8]) -> bool {
        let text = String::from_utf8_lossy(record);
        let in_json = |role: &str| serde_json::Value::from(local_name(role)).to_string();
        self.ended.iter().any(|role| text.contains(in_json(role).trim_matches('"')))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OF_SHOP: &str = "tenant:shop/ann";

    fn roles(leaving: &str, kept: &[&str]) -> EndedRoles {
        EndedRoles::new(&[leaving.to_owned()].into(), kept.iter().map(|role| (*role).to_owned()).collect())
    }

    #[test]
    fn a_bare_name_ends_with_the_role_that_it_means_in_a_tenant() {
        let of_tenant = roles(OF_SHOP, &["ann"]);
        assert!(of_tenant.includes_grantee("shop", "ann"));
        assert!(of_tenant.includes_grantee("bank", OF_SHOP));
        assert!(!of_tenant.includes_grantee("bank", "ann"));
        assert!(!of_tenant.includes_administrator("shop", "ann"));
        assert!(roles(OF_SHOP, &[]).includes_administrator("shop", "ann"));

        let plain = roles("ann", &[OF_SHOP]);
        assert!(plain.includes_grantee("bank", "ann"));
        assert!(!plain.includes_grantee("shop", "ann"));
        assert!(!plain.includes_administrator("shop", "ann"));
        assert!(roles("ann", &["ann"]).is_empty());
    }
}
