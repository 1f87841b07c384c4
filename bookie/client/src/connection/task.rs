//! Runs a connection's background task, which connects when there are requests to send and fails the requests
//! that cannot be sent.

use super::live::ActiveConnection;
use super::request::OutgoingRequest;
use super::{Context, Shared};
use magnetar_common::backoff::Backoff;
use magnetar_common::net::{Attachments, Stream};
use magnetar_proto_bookkeeper::BookieId;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Initial reconnect backoff, which doubles with each failed attempt. During the backoff, requests fail
/// immediately instead of each waiting for a connection attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum reconnect backoff. It is short so that a restarted bookie is used again soon.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Connects to the bookie and sends queued requests until every handle to the connection is dropped. All
/// queued requests have an outcome when this returns.
pub(super) async fn run(bookie: BookieId, shared: Arc<Shared>) {
    let context = shared.context.clone();
    let env = &context.env;
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let mut retry_at = Duration::ZERO;
    let mut batch = Vec::new();
    while shared.take(&mut batch).await {
        if env.clock.now() < retry_at {
            fail(&shared, &mut batch);
            continue;
        }
        match connect(&bookie, &context).await {
            Ok((stream, attachments)) => {
                backoff.reset();
                shared.sockets.fetch_add(1, Ordering::Release);
                let error = ActiveConnection::new(&shared, env, attachments).serve(stream, &mut batch).await;
                if let Err(error) = error {
                    tracing::info!(%bookie, %error, "lost the connection to a bookie; its pending requests fail");
                    // The backoff prevents a tight reconnect loop when connections break immediately.
                    retry_at = env.clock.now() + BACKOFF_MIN;
                }
            }
            Err(error) => {
                if !backoff.has_failed() {
                    tracing::warn!(%bookie, %error, "could not connect to a bookie; its requests fail until a retry succeeds");
                }
                retry_at = env.clock.now() + backoff.after_failure();
            }
        }
        fail(&shared, &mut batch);
    }
}

fn fail(shared: &Shared, batch: &mut Vec<OutgoingRequest>) {
    for request in batch.drain(..) {
        shared.fail(request);
    }
}

async fn connect(bookie: &BookieId, context: &Context) -> io::Result<(Stream, Option<Attachments>)> {
    let address = context.directory.resolve(bookie);
    let address =
        address.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the bookie is not registered"))?;
    context.dial(&address, Some(bookie)).await
}
