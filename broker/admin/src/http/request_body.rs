//! Accounts for the memory of large request bodies. A body is charged to its payer from the time it is read
//! until the handler finishes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use axum::body::{Body, BodyDataStream, HttpBody};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::session::{Evicted, Payer, RequestCharge, RequestMemory, UNCHARGED_BYTES};
use magnetar_common::shutdown::Signal;

use crate::http::error::AdminError;
use crate::http::steps::Handling;

struct BodyMemory {
    memory: RequestMemory,
    payer: Payer,
    /// Maximum number of bytes charged for one body. No handler keeps more; a longer body is read only to be
    /// discarded.
    kept_bytes_max: usize,
    /// The memory charge, created once more than [`UNCHARGED_BYTES`] have arrived.
    charge: OnceLock<RequestCharge>,
    evicted: Signal,
    /// Whether a read by the handler failed because the body was evicted.
    is_interrupted: AtomicBool,
}

/// Returns whether a body is known to be so small that nobody is charged for it.
pub(crate) fn is_small(body: &Body) -> bool {
    body.size_hint().upper().is_some_and(|bytes| bytes <= UNCHARGED_BYTES as u64)
}

/// Runs the handler while charging the request body to `payer`. Responds with 503 if the body was evicted
/// under memory pressure.
#[magnetar_common::boxed]
pub(crate) async fn run_charged(
    service: &BrokerService,
    payer: Payer,
    request: Request,
    next: Handling,
) -> Response {
    let memory = Arc::new(BodyMemory {
        memory: service.sessions.request_memory.clone(),
        payer,
        kept_bytes_max: service.config.largest_message_bytes() + crate::BODY_BYTES_MAX,
        charge: OnceLock::new(),
        evicted: Signal::new(),
        is_interrupted: AtomicBool::new(false),
    });
    let response = next.run(request.map(|body| charged(body, Arc::clone(&memory)))).await;
    if memory.is_interrupted.load(Ordering::Relaxed) {
        return AdminError::new(StatusCode::SERVICE_UNAVAILABLE, Evicted.to_string()).into_response();
    }
    response
}

fn charged(body: Body, memory: Arc<BodyMemory>) -> Body {
    let start = (body.into_data_stream(), memory, 0);
    Body::from_stream(stream::try_unfold(start, |(mut chunks, memory, arrived)| async move {
        let chunk = memory.read(&mut chunks, arrived).await?;
        Ok::<_, axum::Error>(chunk.map(|chunk| {
            let arrived = (arrived + chunk.len()).min(memory.kept_bytes_max);
            (chunk, (chunks, memory, arrived))
        }))
    }))
}

impl BodyMemory {
    async fn read(&self, chunks: &mut BodyDataStream, arrived: usize) -> Result<Option<Bytes>, axum::Error> {
        if arrived <= UNCHARGED_BYTES {
            return chunks.next().await.transpose();
        }
        let charge = self.charge.get_or_init(|| {
            let evicted = self.evicted.clone();
            self.memory.charge(self.payer.clone(), Arc::new(move || evicted.trigger()))
        });
        if charge.grow(arrived).await.is_ok() {
            tokio::select! {
                biased;
                () = self.evicted.triggered() => {}
                chunk = chunks.next() => {
                    if chunk.is_none() {
                        charge.complete_and_pin(arrived);
                    }
                    return chunk.transpose();
                }
            }
        }
        self.is_interrupted.store(true, Ordering::Relaxed);
        Err(axum::Error::new(Evicted))
    }
}
