//! Links a Pulsar connection to its [`Session`] when authentication is enabled.
//!
//! The guard runs as a separate task from the reader, so that messages keep flowing while permissions are
//! loaded. Every request gets its [`Permit`] here, and producers, consumers and watchers keep theirs. The
//! connection is closed when the session ends. After a permission is revoked, the client reconnects and
//! reopens the producers and consumers that are still allowed.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use magnetar_broker_core::session::{Permit, Renewal, Session};
use magnetar_broker_core::transactions::is_state_topic;
use magnetar_common::identity::{Credentials, Rejected};
use magnetar_proto_pulsar::api;
use tokio::sync::mpsc;

use crate::connection::commands::Request;
use crate::connection::context::{Context, RequestPermit};
use crate::outbound::State;
use crate::wire::error::PulsarError;

/// The AUTH_CHALLENGE data that asks a client for fresh credentials.
const REFRESH: &[u8] = b"PULSAR_AUTH_REFRESH";
/// Delay before a client that has responded with its old credentials is challenged again.
const CHALLENGE_INTERVAL: Duration = Duration::from_secs(1);

/// The reader's handle to the task that authorizes requests and renews credentials.
pub(crate) struct Guard {
    /// The queue of requests that await authorization. Bounded by the connection's request semaphore.
    requests: mpsc::UnboundedSender<Box<(RequestPermit, Request)>>,
    renewals: mpsc::Sender<api::AuthData>,
}

impl Guard {
    /// Starts the guard's task, which runs until the connection closes.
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

    pub(crate) fn on_request(&self, request_permit: RequestPermit, request: Request) {
        // Sending fails only when the connection is closing.
        let _ = self.requests.send(Box::new((request_permit, request)));
    }

    pub(crate) fn on_renewal(&self, credentials: api::AuthData) {
        // Only one challenge is outstanding at a time, so further responses can be dropped.
        let _ = self.renewals.try_send(credentials);
    }
}

/// Sends AUTH_CHALLENGE to request fresh credentials. It is also sent to clients that do not announce support
/// for it, because the Rust client responds without announcing it.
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

/// Passes each AUTH_RESPONSE to the session, and returns when the session rejects new credentials.
async fn renew(context: &Context, session: &Session, mut responses: mpsc::Receiver<api::AuthData>) {
    while let Some(response) = responses.recv().await {
        let mut login = session.current_login();
        let credentials = Credentials::of_method(login.credentials.method().0, response.auth_data());
        let is_unchanged = credentials == login.credentials;
        login.credentials = credentials;
        match session.renew(login).boxed().await {
            Ok(()) | Err(Rejected::Unavailable(_)) => {}
            // An OAuth2 client counts a token's lifetime from its receipt, and so keeps it a little beyond its
            // expiry. The session's timeout for the renewal ends these attempts.
            Err(_) if is_unchanged && session.time_left() == Some(Duration::ZERO) => {
                context.service.clock.sleep(CHALLENGE_INTERVAL).await;
                challenge(context, session);
            }
            Err(reason) => {
                let peer = &context.outbound.client().address;
                return tracing::info!(peer, %reason, "the client's renewed credentials were rejected; closing the connection");
            }
        }
    }
}

/// Authorizes requests in arrival order, and passes each permitted request to its handler.
async fn check_requests(
    context: &Context,
    session: &Session,
    mut requests: mpsc::UnboundedReceiver<Box<(RequestPermit, Request)>>,
) {
    while let Some(next) = requests.recv().await {
        match permit(context, session, &next.1).boxed().await {
            Ok(permit) => {
                let (request_permit, request) = *next;
                context.permitted(permit).on_request(request_permit, request);
            }
            Err(error) => reject(context, &next.1, error),
        }
    }
}

/// Handles a request while authentication is disabled, when a permit never has to wait. A request with an invalid name is
/// left to its handler.
pub(crate) async fn on_unguarded_request(
    context: &Context,
    session: &Session,
    request_permit: RequestPermit,
    request: Request,
) {
    match session.permit(request.permissions().unwrap_or_default()).await {
        Ok(permit) => context.permitted(permit).on_request(request_permit, request),
        Err(denied) => reject(context, &request, denied.into()),
    }
}

async fn permit(context: &Context, session: &Session, request: &Request) -> Result<Permit, PulsarError> {
    let permit = session.permit(request.permissions()?).await?;
    if let Some(topic) =
        request.created_topic().map(str::parse).transpose()?.filter(|topic| !is_state_topic(topic))
    {
        context.service.check_creation(session.caller(), &topic).await?;
    }
    if let Some((topic, schema)) = request.offered_schema() {
        context
            .service
            .access
            .check_producer_schema(&context.service.schemas, session.caller(), &topic.parse()?, schema)
            .await?;
    }
    Ok(permit)
}

fn reject(context: &Context, request: &Request, error: PulsarError) {
    tracing::info!(
        peer = context.outbound.client().address,
        reason = error.message,
        "rejected a request that could not be authorized"
    );
    match request.error_response(error) {
        Some(response) => context.send(response),
        None => context.outbound.close(),
    }
}
