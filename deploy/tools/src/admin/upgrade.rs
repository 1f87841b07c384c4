//! Formats the state of an upgrade.

use magnetar_broker_admin::cluster::upgrade::UpgradeStatus;
use magnetar_common::text::printable;

use crate::output::aligned;

pub(super) fn table(status: &UpgradeStatus) -> String {
    let mut rows = vec![["SERVER", "RELEASE", "NEWEST FORMAT"].map(String::from).into()];
    for server in &status.servers {
        let (release, format) = match server.format_version {
            Some(format) => (server.version.as_deref().unwrap_or("not announced"), format.to_string()),
            None => ("not running", "unknown".to_owned()),
        };
        rows.push(vec![printable(&server.name), printable(release), format]);
    }
    let state = if status.format_version < status.newest_format_version {
        format!("Finalising the upgrade raises it to {}.", status.newest_format_version)
    } else {
        "The upgrade is finalised.".to_owned()
    };
    format!("{}\nThe format version is {}. {state}", aligned(&rows), status.format_version)
}
