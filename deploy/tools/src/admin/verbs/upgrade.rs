//! Defines the `admin upgrade` commands.

use crate::admin::verb::{Verb, flag, get, post};

pub(super) const VERBS: &[Verb] = &[
    get("status", "/upgrade", &[], "Show the cluster's format version and the release of each server"),
    post(
        "finalize",
        "/upgrade/finalize",
        &[flag(
            "force",
            Some('f'),
            "Finalise although a server is stopped or announces an older format version",
        )],
        "Let the servers write the newest formats; the upgrade can then no longer be rolled back",
    )
    .query(&[("force", "force")]),
];
