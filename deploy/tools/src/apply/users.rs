//! Checks the users of a file, which a broker's plan does not. This module does no IO.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow, ensure};
use magnetar_broker_metadata::access::users::{check_not_reserved, short_name, tenant_role};
use serde_json::Value;

use super::cluster::Cluster;
use super::objects::{Kind, Objects};
use super::settings::{ADMINISTRATOR, ROLE};

pub(super) fn check(file: &Objects, cluster: &Cluster, prunes: bool) -> Result<()> {
    let mut homes = BTreeMap::from_iter(cluster.users.iter().map(|(user, home)| (&**user, &**home)));
    for (name, wanted) in file.iter().filter(|(name, _)| name.kind == Kind::User) {
        if !homes.contains_key(name.local()) {
            check_not_reserved(name.local(), name.tenant())
                .map_err(|reason| anyhow!("the {name} cannot be created: {reason}"))?;
        }
        let home = *homes.entry(name.local()).or_insert(name.namespace());
        ensure!(
            home == name.namespace(),
            "the {name} has the name of a user in {home}; a name is unique, and a user's home cannot change"
        );
        if cluster.own_tenants.is_none() {
            continue;
        }
        let stored = cluster.objects.get(name);
        let current = |key: &str| stored.and_then(|values| values.get(key));
        let tag = wanted.get(ADMINISTRATOR).or(prunes.then_some(&Value::Bool(false)));
        let is_changed = wanted.get(ROLE).is_some_and(|role| current(ROLE) != Some(role))
            || tag.is_some_and(|tag| current(ADMINISTRATOR) != Some(tag));
        let roles = [current(ROLE), wanted.get(ROLE)];
        let is_own = |role: &str| short_name(role, name.tenant()).is_some();
        ensure!(
            !is_changed || roles.into_iter().flatten().filter_map(Value::as_str).all(is_own),
            "the change of the {name} needs a superuser; you manage only the roles that start with {}",
            tenant_role(name.tenant(), "")
        );
    }
    Ok(())
}
