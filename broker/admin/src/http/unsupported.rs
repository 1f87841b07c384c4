//! Responds to requests for Pulsar features that Magnetar does not implement. The client always receives an
//! explanation instead of a reset connection.

use axum::body::Body;
use axum::extract::OriginalUri;
use axum::http::{Method, StatusCode};
use futures::StreamExt;

use crate::Routes;
use crate::http::error::AdminError;
use crate::http::routes::Requirement::Login;
use crate::http::routes::undescribed;

/// Path prefixes of unimplemented features, each with the subject of its error message.
const PATHS: [(&str, &str); 12] = [
    ("/admin/v2/functions", "Pulsar Functions are"),
    ("/admin/v2/sinks", "Pulsar IO is"),
    ("/admin/v2/sources", "Pulsar IO is"),
    ("/admin/v2/worker", "Pulsar Functions are"),
    ("/admin/v2/worker-stats", "Pulsar Functions are"),
    ("/admin/v3/functions", "Pulsar Functions are"),
    ("/admin/v3/packages", "package management is"),
    ("/admin/v3/sink", "Pulsar IO is"),
    ("/admin/v3/sinks", "Pulsar IO is"),
    ("/admin/v3/source", "Pulsar IO is"),
    ("/admin/v3/sources", "Pulsar IO is"),
    ("/proxy-stats", "the Pulsar proxy is"),
];

/// Policies of unimplemented features, each with the name of its feature.
const POLICIES: [(&str, &str); 2] =
    [("migration", "migration between clusters"), ("shadowTopics", "replication to shadow topics")];

/// Returns the unimplemented feature that the policy at `path` belongs to, if any. Such a policy can be read
/// and removed, but never set.
pub(crate) fn policy(path: &str) -> Option<&'static str> {
    POLICIES.iter().find(|(known, _)| *known == path).map(|(_, part)| *part)
}

pub(crate) fn routes() -> Routes {
    let refuse = |what: &'static str| {
        move |OriginalUri(uri): OriginalUri, body: Body| async move {
            // The body is drained first; otherwise a client that is still uploading would see a reset
            // connection instead of the response.
            let mut body = body.into_data_stream();
            while let Some(Ok(_)) = body.next().await {}
            tracing::debug!(path = uri.path(), "rejected a request for an unimplemented Pulsar feature");
            AdminError::new(StatusCode::NOT_IMPLEMENTED, format!("{what} not part of Magnetar"))
        }
    };
    let any =
        |what| undescribed(&[Method::GET, Method::PUT, Method::POST, Method::DELETE], Login, refuse(what));
    PATHS.iter().fold(Routes::new(), |routes, (path, what)| {
        routes.route(path, any(what)).route(&format!("{path}/{{*rest}}"), any(what))
    })
}
