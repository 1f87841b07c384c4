//! Implements the `Drain` call, which flushes all accepted entries to entry logs and streams its progress.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use magnetar_common::runtime::spawn_blocking;
use tokio::sync::mpsc;
use tonic::Status;

use crate::control::Control;
use crate::control_api::DrainProgress;

/// Interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the flush and returns a stream of progress reports. Dropping the stream does not stop the flush.
pub(super) fn start(control: Arc<Control>) -> BoxStream<'static, Result<DrainProgress, Status>> {
    let (send, reports) = mpsc::channel(1);
    tokio::spawn(run(control, send));
    stream::unfold(reports, |mut reports| async { Some((reports.recv().await?, reports)) }).boxed()
}

async fn run(control: Arc<Control>, reports: mpsc::Sender<Result<DrainProgress, Status>>) {
    let shards = control.shards.clone();
    let mut flush = spawn_blocking(move || shards.flush_now());
    loop {
        if reports.send(report(&control, false).await).await.is_err() {
            return;
        }
        let flushed = tokio::select! {
            flushed = &mut flush => flushed,
            () = control.clock.sleep(REPORT_INTERVAL) => continue,
        };
        let last = match flushed {
            Ok(Ok(true)) => report(&control, true).await,
            Ok(Ok(false)) => Err(Status::resource_exhausted(
                "the disks are full, so the most recent entries are still only in the journal; free some \
                 space and drain again",
            )),
            Ok(Err(error)) => Err(Status::internal(format!(
                "the bookie has failed and is shutting down: {error}; no data is lost, restart the bookie"
            ))),
            Err(_) => {
                Err(Status::unavailable("the bookie is shutting down; drain again after it has restarted"))
            }
        };
        // The send fails if the client has disconnected.
        let _ = reports.send(last).await;
        return;
    }
}

async fn report(control: &Control, done: bool) -> Result<DrainProgress, Status> {
    let shards = control.shards.clone();
    let held = spawn_blocking(move || shards.unflushed()).await;
    let (write_cache_bytes, write_cache_entries, journal_bytes) = held.map_err(|_| {
        Status::unavailable("the bookie is shutting down; drain again after it has restarted")
    })?;
    Ok(DrainProgress { done, write_cache_bytes, write_cache_entries, journal_bytes })
}
