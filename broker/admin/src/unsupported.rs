//! Parts of Pulsar that Magnetar does not have. A call about one is answered with a sentence, never with a cut connection.

use axum::body::Body;
use axum::extract::OriginalUri;
use axum::http::StatusCode;
use futures::StreamExt;

use super::Routes;
use super::error::AdminError;
use super::routes::Need::Login;
use super::routes::get;

/// First parts of paths, with what they are about.
const PATHS: [(&str, &str); 13] = [
    ("/admin/v2/functions", "Pulsar Functions are"),
    ("/admin/v2/sinks", "Pulsar IO is"),
    ("/admin/v2/sources", "Pulsar IO is"),
    ("/admin/v2/worker", "Pulsar Functions are"),
    ("/admin/v2/worker-stats", "Pulsar Functions are"),
    ("/admin/v3/functions", "Pulsar Functions are"),
    ("/admin/v3/packages", "the package management is"),
    ("/admin/v3/sink", "Pulsar IO is"),
    ("/admin/v3/sinks", "Pulsar IO is"),
    ("/admin/v3/source", "Pulsar IO is"),
    ("/admin/v3/sources", "Pulsar IO is"),
    ("/admin/v3/transactions", "the transaction coordinator is"),
    ("/proxy-stats", "the Pulsar proxy is"),
];

const OFFLOADING: &str = "the offloading of ledgers";

/// Policies for such parts, each with its part.
const POLICIES: [(&str, &str); 9] = [
    ("migration", "the migration between clusters"),
    ("offload", OFFLOADING),
    ("offloadDeletionLagMs", OFFLOADING),
    ("offloadPolicies", OFFLOADING),
    ("offloadThreshold", OFFLOADING),
    ("offloadThresholdInSeconds", OFFLOADING),
    ("removeOffloadPolicies", OFFLOADING),
    ("replicatorDispatchRate", "the replication to other clusters"),
    ("shadowTopics", "the replication to shadow topics"),
];

/// What the policy of this path is for, if that is such a part: it is never set, and tools may ask and unset it.
pub(super) fn policy(path: &str) -> Option<&'static str> {
    POLICIES.iter().find(|(known, _)| *known == path).map(|(_, part)| *part)
}

pub(super) fn routes() -> Routes {
    let refuse = |what: &'static str| {
        move |OriginalUri(uri): OriginalUri, body: Body| async move {
            // A client that is still sending would see a cut connection and not the answer.
            let mut body = body.into_data_stream();
            while let Some(Ok(_)) = body.next().await {}
            tracing::debug!(path = uri.path(), "a call about a part that is not here");
            AdminError::new(StatusCode::NOT_IMPLEMENTED, format!("{what} not part of Magnetar"))
        }
    };
    let any = |what| {
        get(Login, refuse(what))
            .put(Login, refuse(what))
            .post(Login, refuse(what))
            .delete(Login, refuse(what))
    };
    PATHS.iter().fold(Routes::new(), |routes, (path, what)| {
        routes.route(path, any(what)).route(&format!("{path}/{{*rest}}"), any(what))
    })
}
