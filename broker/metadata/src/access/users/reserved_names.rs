//! Reserves the names `TENANT~NAME` of users and access keys for their tenant. No IO.
//!
//! A login names no tenant, so all other names are shared by the whole cluster. A reserved name is an ordinary stored name,
//! and no login, role or rule treats it differently. It is reserved even if its tenant does not exist, so nobody can take it
//! in advance, and a refusal reveals nothing.

use magnetar_common::topic_name::check_part;

/// No tenant's name has this character, and URLs need not escape it. An at sign would reserve email addresses.
const SEPARATOR: char = '~';

/// Returns the form of a name that only this tenant can use.
pub(super) fn reserved_name(tenant: &str, name: &str) -> String {
    format!("{tenant}{SEPARATOR}{name}")
}

/// Fails if the name of a tenant's new user or access key is reserved for another tenant. Call it before looking the name
/// up. Stored names are exempt, because earlier releases have accepted them.
pub fn check_not_reserved(name: &str, tenant: &str) -> Result<(), String> {
    match name.split_once(SEPARATOR) {
        Some((owner, _)) if owner != tenant && check_part(owner, "tenant").is_ok() => Err(format!(
            "names that start with {:?} are reserved for the tenant {owner}; the tenant {tenant} has those that start with {:?}",
            reserved_name(owner, ""),
            reserved_name(tenant, "")
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_reserved_for_the_tenant_before_its_first_tilde() {
        for name in ["shop~till", "shop~bank~till", "till", "ann@bank", "~till", "ann@bank~1"] {
            assert!(check_not_reserved(name, "shop").is_ok(), "{name}");
        }
        for name in ["bank~till", "bank~shop~till", "shop2~till", "Shop~till", "bank~"] {
            assert!(check_not_reserved(name, "shop").is_err(), "{name}");
        }
    }
}
