//! Implements `grpc.health.v1`. The status is SERVING while the bookie is registered and has not failed, even
//! if it is read-only. The service name [`WRITES`] is SERVING only while the bookie also accepts ordinary
//! adds.

use std::sync::Arc;

use tonic::server::NamedService;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::{HealthReporter, HealthService};

use super::service::Service;
use crate::control::Control;
use crate::control_api::bookie_control_server::BookieControlServer;

/// The health-check service name whose status reports whether the bookie accepts writes.
const WRITES: &str = "writes";

/// Returns the health service and a future that keeps its status up to date. The future never completes.
pub(super) async fn service(
    control: Arc<Control>,
) -> (HealthServer<impl Health>, impl Future<Output = ()> + Send) {
    let reporter = HealthReporter::new();
    let service = HealthServer::new(HealthService::from_health_reporter(reporter.clone()));
    // Start as NOT_SERVING, before the port accepts any request.
    set_status(&reporter, (false, false)).await;
    (service, follow(control, reporter))
}

async fn set_status(reporter: &HealthReporter, (ready, writable): (bool, bool)) {
    for (name, serves) in [("", ready), (BookieControlServer::<Service>::NAME, ready), (WRITES, writable)] {
        let status = if serves { ServingStatus::Serving } else { ServingStatus::NotServing };
        reporter.set_service_status(name, status).await;
    }
}

async fn follow(control: Arc<Control>, reporter: HealthReporter) {
    let mut phase = control.phase.subscribe();
    let mut mode = control.shards.watch_mode();
    let mut reported = (false, false);
    loop {
        phase.mark_unchanged();
        let has_failed = control.has_failed();
        let read_only = mode.borrow_and_update().is_read_only();
        let now = (control.is_ready(), control.is_ready() && !read_only);
        if now != reported {
            set_status(&reporter, now).await;
            reported = now;
        }
        // Neither channel can close, because `control` keeps both senders alive.
        tokio::select! {
            _ = phase.changed() => {}
            _ = control.shards.failed(), if !has_failed => {}
            _ = mode.changed() => {}
        }
    }
}
