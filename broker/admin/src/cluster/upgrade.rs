//! Shows which release each server runs, and finalises an upgrade. Pulsar does not have these paths.

use axum::Json;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_cluster::ownership::Directory;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_common::{bookies, layout, version};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cluster::brokers;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Params;
use crate::http::routes::Requirement::{Metrics, Superuser};
use crate::http::routes::{get, post};
use crate::{Routes, Service};

/// The releases and the format version of a cluster.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpgradeStatus {
    pub format_version: FormatVersion,
    /// The format version that the cluster has once the responding broker's release is finalised.
    pub newest_format_version: FormatVersion,
    /// Every running broker, and every bookie that the cluster knows.
    pub servers: Vec<Server>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Server {
    /// The role and the id, as in `bookie host:3181`.
    pub name: String,
    /// The server's release, or `None` if it is not running or announces none.
    pub version: Option<String>,
    /// The newest format version that the server supports, or `None` if it is not running.
    pub format_version: Option<FormatVersion>,
}

pub(crate) fn routes() -> Routes {
    Routes::new().route("/upgrade", get(Metrics, show)).route(
        "/upgrade/finalize",
        post(Superuser, finalize)
            .warning("The cluster cannot return to an earlier release afterwards.")
            .query(&["force"]),
    )
}

async fn show(service: Service) -> AdminResult<Json<UpgradeStatus>> {
    Ok(Json(status(&service).await?))
}

async fn finalize(service: Service, params: Params) -> AdminResult<Json<UpgradeStatus>> {
    let mut status = status(&service).await?;
    let mut obstacles = Vec::new();
    for Server { name, format_version, .. } in &status.servers {
        match format_version {
            None => obstacles.push(format!("{name} is not running")),
            Some(newest) if *newest < FormatVersion::NEWEST => {
                obstacles.push(format!("{name} supports only format version {newest}"));
            }
            Some(_) => {}
        }
    }
    if status.format_version < FormatVersion::NEWEST && !obstacles.is_empty() && !params.flag("force") {
        return Err(AdminError::precondition(format!(
            "{}; upgrade and start every server, or use --force for one that is lost, is Apache's, or is already upgraded \
             and only stopped",
            obstacles.join(", ")
        )));
    }
    format_version::finalize(&service.metadata).await.map_err(StoreError::from)?;
    status.format_version = status.format_version.max(FormatVersion::NEWEST);
    Ok(Json(status))
}

async fn status(node: &Node) -> Result<UpgradeStatus, StoreError> {
    let own_id = brokers::id(node);
    let mut servers = vec![Server {
        name: format!("broker {own_id}"),
        version: Some(version::full()),
        format_version: Some(FormatVersion::NEWEST),
    }];
    if node.cluster.is_some() {
        for (id, record) in Directory::read_all(&node.metadata).await?.iter().filter(|(id, _)| *id != own_id)
        {
            let release = &record.broker_version_string;
            servers.push(Server {
                name: format!("broker {id}"),
                version: Some(release.strip_prefix("magnetar-").unwrap_or(release).to_owned()),
                format_version: Some(FormatVersion::announced(
                    record.protocols.get(format_version::PROPERTY),
                )),
            });
        }
    }
    for id in node.metadata.children(layout::COOKIES).await? {
        let Ok(id) = id.parse() else { continue };
        let (version, format_version) = bookies::release_of(&node.metadata, &id).await?.unzip();
        servers.push(Server { name: format!("bookie {id}"), version: version.flatten(), format_version });
    }
    let format_version = format_version::read(&node.metadata).await?;
    Ok(UpgradeStatus { format_version, newest_format_version: FormatVersion::NEWEST, servers })
}
