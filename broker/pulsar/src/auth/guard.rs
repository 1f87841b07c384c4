//! Connects a Pulsar connection to its [`Session`], if authentication is on.
//!
//! The guard is a task beside the reader, so that messages flow while grants are read. Every request gets its [`Permit`] here, and
//! producers, consumers and watchers keep theirs. The connection is closed when the session ends. After a revocation the client
//! reconnects and opens the rest again.

use bytes::Bytes;
use futures::FutureExt;
use magnetar_broker_core::session::{Permit, Renewal, Session};
use magnetar_common::identity::{Credentials, Rejected};
use magnetar_proto::pulsar::api;
use tokio::sync::mpsc;

use crate::connection::commands::Request;
use crate::connection::context::{Context, Room};
use crate::outbound::State;
use crate::wire::refusal::Refusal;

/// Clients take this challenge as a request for fresh credentials.
const REFRESH: &[u8] = b"PULSAR_AUTH_REFRESH";

/// The reader's handle to the guard's task.
pub(crate) struct Guard {
    /// Bounded by the connection's request semaphore.
    requests: mpsc::UnboundedSender<Box<(Room, Request)>>,
    renewals: mpsc::Sender<api::AuthData>,
}

impl Guard {
    /// Starts the task, which runs until the connection closes.
    pub(crate) fn start(context: Context, session: Session) -> Self {
        let (requests, requested) = mpsc::unbounded_channel();
        let (renewals, renewed) = mpsc::channel(1);
        tokio::spawn(async move {
            let request_renewal = || challenge(&context, &session);
            tokio::select! {
                biased;
                () = context.outbound.reached(State::Closing) => {}
                _ = session.ended(Renewal::OnRequest(&request_renewal)) => {}
                () = renew(&context, &session, renewed) => {}
                () = check_requests(&context, &session, requested) => {}
            }
            context.outbound.close();
        });
        Self { requests, renewals }
    }

    pub(crate) fn on_request(&self, room: Room, request: Request) {
        // This fails only when the connection is closing.
        let _ = self.requests.send(Box::new((room, request)));
    }

    pub(crate) fn on_renewal(&self, credentials: api::AuthData) {
        // Only one challenge is outstanding at a time, so further responses can be dropped.
        let _ = self.renewals.try_send(credentials);
    }
}

/// Clients that do not announce support for AUTH_CHALLENGE get it too, because the Rust client answers without announcing it.
fn challenge(context: &Context, session: &Session) {
    context.send(api::CommandAuthChallenge {
        challenge: Some(api::AuthData {
            auth_method_name: Some(session.current_login().credentials.method().0.into()),
            auth_data: Some(Bytes::from_static(REFRESH)),
        }),
        protocol_version: Some(context.outbound.client().protocol),
        ..Default::default()
    });
}

/// Passes each AUTH_RESPONSE to the session, and returns when one is refused.
async fn renew(context: &Context, session: &Session, mut responses: mpsc::Receiver<api::AuthData>) {
    while let Some(response) = responses.recv().await {
        let mut login = session.current_login();
        login.credentials = Credentials::of_method(login.credentials.method().0, response.auth_data());
        match session.renew(login).boxed().await {
            Ok(()) | Err(Rejected::Unavailable(_)) => {}
            Err(reason) => {
                let peer = &context.outbound.client().address;
                return tracing::info!(peer, %reason, "closing a connection whose new credentials were refused");
            }
        }
    }
}

/// Hands requests to their handlers in order.
async fn check_requests(
    context: &Context,
    session: &Session,
    mut requests: mpsc::UnboundedReceiver<Box<(Room, Request)>>,
) {
    while let Some(next) = requests.recv().await {
        match permit(session, &next.1).boxed().await {
            Ok(permit) => {
                let (room, request) = *next;
                context.permitted(permit).on_request(room, request);
            }
            Err(refusal) => refuse(context, &next.1, refusal),
        }
    }
}

async fn permit(session: &Session, request: &Request) -> Result<Permit, Refusal> {
    Ok(session.permit(request.permissions()?).await?)
}

fn refuse(context: &Context, request: &Request, refusal: Refusal) {
    tracing::info!(peer = context.outbound.client().address, reason = refusal.message, "refused a request");
    match request.refused(refusal) {
        Some(answer) => context.send(answer),
        None => context.outbound.close(),
    }
}
