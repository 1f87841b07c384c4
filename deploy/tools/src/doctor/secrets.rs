//! Checks that the secrets which a cluster stores are encrypted.

use magnetar_broker_maintenance::secrets::SecretsStatus;

use super::Finding;
use crate::admin::{Refused, Rest};

/// Returns no finding for a broker of an earlier release.
pub(super) fn check(rest: &Rest) -> Option<Finding> {
    match Refused::tolerate(404, rest.get("/admin/v2/secrets")) {
        Ok(status) => status.as_ref().map(finding),
        Err(error) => {
            Some(Finding::new("secrets", format!("their state is unknown: {error}")).fail("check etcd"))
        }
    }
}

fn finding(status: &SecretsStatus) -> Finding {
    let SecretsStatus { keys, key_in_use, encrypted, with_other_key, unencrypted, undecryptable } = status;
    if *undecryptable > 0 {
        return Finding::new(
            "secrets",
            format!("this broker cannot decrypt {undecryptable} of the stored secrets"),
        )
        .fail("add the key that encrypted them to --secrets-key, or set them again");
    }
    if keys.is_empty() {
        let text = format!(
            "there is no key, so etcd holds {unencrypted} secrets unencrypted, and backups lack them"
        );
        return Finding::new("secrets", text)
            .warn_if(*unencrypted > 0, "give every broker a key with --secrets-key");
    }
    let Some(key) = key_in_use else {
        return Finding::new("secrets", "no key is in use, so new secrets are stored unencrypted")
            .warn_if(true, "give every broker the same --secrets-key, and finalise any upgrade");
    };
    let waiting = with_other_key + unencrypted;
    let text = format!("{encrypted} of {} stored secrets are encrypted with key {key}", encrypted + waiting);
    Finding::new("secrets", text).warn_if(
        waiting > 0,
        "keep the former keys until the leading broker has encrypted all; its log shows any obstacle",
    )
}
