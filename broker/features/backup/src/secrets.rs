//! Keeps readable secrets out of backups, and names those that an operator must set again after a restore.
//!
//! A secret is encrypted if the brokers have a key, and is left out otherwise. The hashes of passwords are kept.

use std::fmt;

use magnetar_broker_cluster::node::Node;
use magnetar_broker_maintenance::secrets::{open_cluster, remove_plain_from_cluster, seal_cluster};
use magnetar_broker_metadata::access::users::{CREDENTIALS, KeySecret, Secrets, is_user_key};
use magnetar_broker_metadata::namespace::{BrokerSettings, ClusterData};
use magnetar_broker_metadata::secret_keys::{SecretKey, SecretKeys};
use magnetar_broker_topic::policies::offload::OFFLOAD_POLICIES;
use magnetar_common::layout;
use magnetar_common::topic_name::decode;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::catalog::Contents;
use super::error::BackupError;
use super::selection::Selection;

/// The name of a secret, without its value.
#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "camelCase")]
pub(super) enum Secret {
    /// `record` is the metadata key of the user.
    AccessKey {
        record: String,
        name: String,
    },
    /// The whole record of a user, in which damage hides where the secrets are.
    DamagedUser {
        record: String,
    },
    OfCluster {
        cluster: String,
        property: String,
    },
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = |record: &str| record.rsplit('/').next().and_then(decode).unwrap_or_default();
        match self {
            Secret::AccessKey { record, name } => {
                write!(f, "the access key {name:?} of user {:?}", user(record))
            }
            Secret::DamagedUser { record } => write!(f, "the user {:?}", user(record)),
            Secret::OfCluster { cluster, property } => write!(f, "the {property} of cluster {cluster}"),
        }
    }
}

/// Removes what only Apache's brokers store and use: credentials in offload policies, and their own dynamic settings.
pub(super) fn remove_apache_credentials(key: &str, record: &mut Value) {
    if let Some(Value::Object(offload)) = record.get_mut(OFFLOAD_POLICIES) {
        offload.retain(|field, _| !field.contains("Credential") && !field.contains("Extra"));
    }
    if let (layout::DYNAMIC_CONFIGURATION, Value::Object(settings)) = (key, record) {
        let known = BrokerSettings::names();
        settings.retain(|name, _| known.contains(&name.as_str()));
    }
}

/// Encrypts the readable secrets with `key`, and moves the names of the rest to `omitted_secrets`.
pub(super) fn protect(
    contents: &mut Contents,
    keys: &SecretKeys,
    key: Option<&SecretKey>,
) -> Result<(), BackupError> {
    let omitted = &mut contents.omitted_secrets;
    contents
        .definitions
        .records
        .retain(|record, user| !is_user_key(record) || protect_user(record, user, key, omitted));
    for (cluster, stored) in &mut contents.surroundings.clusters {
        let mut record = ClusterData::deserialize(&*stored).map_err(|_| {
            BackupError::Refused(format!("the record of cluster {cluster} is damaged; set it again"))
        })?;
        if let Some(key) = key {
            seal_cluster(keys, key, &mut record);
        }
        let mut properties = remove_plain_from_cluster(&mut record);
        *stored = serde_json::to_value(record).map_err(BackupError::failed)?;
        for (property, value) in stored.as_object_mut().into_iter().flatten() {
            if let Some(url) = value.as_str().and_then(without_login) {
                *value = url.into();
                properties.push(property.clone());
            }
        }
        for property in properties {
            omitted.push(Secret::OfCluster { cluster: cluster.clone(), property });
        }
    }
    Ok(())
}

/// Returns false if the whole record must be left out.
fn protect_user(record: &str, user: &mut Value, key: Option<&SecretKey>, omitted: &mut Vec<Secret>) -> bool {
    let secrets = match user.as_object().map(|user| user.get(CREDENTIALS)) {
        // An imported user has no credentials yet.
        Some(None) if user["name"].is_string() => return true,
        Some(Some(credentials)) => Secrets::deserialize(credentials).ok(),
        _ => None,
    };
    let Some(mut secrets) = secrets else {
        omitted.push(Secret::DamagedUser { record: record.to_owned() });
        return false;
    };
    secrets.access_keys.retain(|name, stored| {
        let KeySecret::Plain(secret) = stored else { return true };
        if key.is_none() {
            omitted.push(Secret::AccessKey { record: record.to_owned(), name: name.clone() });
            return false;
        }
        *stored = KeySecret::new(key, name, std::mem::take(secret));
        true
    });
    user[CREDENTIALS] = serde_json::json!(secrets);
    true
}

/// Returns a URL without its user name and password, or `None` if the text has none.
fn without_login(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://").filter(|(scheme, _)| *scheme != "file")?;
    Some(format!("{scheme}://{}", rest.rsplit_once('@')?.1))
}

pub(super) fn warnings_of_backup(contents: &Contents) -> Vec<String> {
    let warning = |secret: &Secret| match secret {
        Secret::DamagedUser { .. } => {
            format!("the backup lacks {secret}, whose record is damaged; delete the user and create it again")
        }
        _ => format!(
            "the backup lacks {secret}, which is not encrypted with --secrets-key; set it again after a restore"
        ),
    };
    contents.omitted_secrets.iter().map(warning).collect()
}

/// Names the secrets of the restored part that the backup lacks, or that this broker cannot decrypt.
pub(super) fn warnings_of_restore(node: &Node, contents: &Contents, selection: &Selection) -> Vec<String> {
    let keys = &node.config.secret_keys;
    let records = &contents.definitions.records;
    let has_clusters = *selection == Selection::All && contents.definitions.cluster == node.config.cluster;
    let mut warnings = Vec::new();
    for secret in &contents.omitted_secrets {
        let is_restored = match secret {
            Secret::AccessKey { record, .. } => records.contains_key(record),
            Secret::DamagedUser { .. } => *selection == Selection::All,
            Secret::OfCluster { .. } => has_clusters,
        };
        if is_restored {
            warnings.push(format!("the backup lacks {secret}; set it again"));
        }
    }
    let mut undecryptable = Vec::new();
    for (record, user) in records.iter().filter(|(key, _)| is_user_key(key)) {
        for (name, stored) in Secrets::deserialize(&user[CREDENTIALS]).unwrap_or_default().access_keys {
            if stored.open(keys, &name).is_err() {
                undecryptable.push(Secret::AccessKey { record: record.clone(), name });
            }
        }
    }
    for (cluster, record) in contents.surroundings.clusters.iter().filter(|_| has_clusters) {
        if open_cluster(keys, &mut ClusterData::deserialize(record).unwrap_or_default()).is_err() {
            undecryptable
                .push(Secret::OfCluster { cluster: cluster.clone(), property: "credentials".into() });
        }
    }
    for secret in undecryptable {
        warnings.push(format!(
            "this broker cannot decrypt {secret}; add the backed-up cluster's key to --secrets-key, or set the secret again"
        ));
    }
    warnings
}
