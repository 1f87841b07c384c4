//! The check point of one connection, where authentication is on: every request passes it on the way to its handler.
//!
//! It is a task beside the reader, so that messages flow while grants are read. Producers, consumers and watchers keep the [`Permit`]
//! that they were opened with. When grants change the permits in use are checked again, and one that was revoked ends the
//! connection: its client comes back for the others.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_core::access::{Denied, Permission, Subscriptions};
use magnetar_proto::pulsar::api;
use tokio::sync::mpsc;

use super::renewal::Renewal;
use crate::connection::commands::Request;
use crate::connection::context::{Context, Room};
use crate::outbound::State;
use crate::wire::refusal::Refusal;

/// Between a change and the look at it, so that many changes are one look.
const RECHECK_AFTER: Duration = Duration::from_secs(1);

/// The permissions that something was opened with; none without authentication.
#[derive(Clone, Default)]
pub(crate) struct Permit(Option<Arc<Vec<Permission>>>);

impl Permit {
    /// The one that a consumer was permitted.
    pub(crate) fn subscription(&self) -> Option<&str> {
        match self.0.as_ref()?.first()? {
            Permission::Consume(_, Subscriptions::Named(name)) => Some(name),
            _ => None,
        }
    }
}

/// The reader's end.
pub(crate) struct Guard {
    /// Bounded by the rooms.
    requests: mpsc::UnboundedSender<Box<(Room, Request)>>,
    renewals: mpsc::Sender<api::AuthData>,
}

impl Guard {
    /// Runs until the connection closes.
    pub(crate) fn start(context: Context, renewal: Renewal) -> Self {
        let ((requests, requested), (renewals, renewed)) = (mpsc::unbounded_channel(), mpsc::channel(1));
        tokio::spawn(async move {
            let reason = tokio::select! {
                biased;
                () = context.outbound.reached(State::Closing) => return,
                reason = renewal.run(&context, renewed) => reason.to_string(),
                reason = check_requests(&context, requested) => reason.to_string(),
            };
            let (peer, role) = (&context.outbound.client().address, context.caller.principal());
            tracing::info!(peer, role, reason, "closing a connection that has lost its rights");
            context.outbound.close();
        });
        Self { requests, renewals }
    }

    pub(crate) fn on_request(&self, room: Room, request: Request) {
        // Fails only when the connection is closing.
        let _ = self.requests.send(Box::new((room, request)));
    }

    pub(crate) fn on_renewal(&self, credentials: api::AuthData) {
        // One is asked for at a time.
        let _ = self.renewals.try_send(credentials);
    }
}

/// Hands requests to their handlers in order, until a permit in use is revoked.
async fn check_requests(
    context: &Context,
    mut requests: mpsc::UnboundedReceiver<Box<(Room, Request)>>,
) -> Denied {
    let changes = context.service.policies.changes();
    let recheck_after = |checked: Option<u64>| {
        async move {
            if let Some(count) = checked {
                changes.since(count).await;
            }
            context.service.clock.sleep(RECHECK_AFTER).await;
        }
        .boxed()
    };
    let (mut due, mut in_use) = (recheck_after(Some(changes.count())), Vec::new());
    loop {
        tokio::select! {
            biased;
            () = &mut due => {
                let count = changes.count();
                due = match recheck(context, &in_use).boxed().await {
                    Ok(()) => recheck_after(Some(count)),
                    // Open topics go on while the metadata store is away.
                    Err(Denied::Unknown(_)) => recheck_after(None),
                    Err(revoked) => return revoked,
                };
            }
            Some(next) = requests.recv() => {
                let (room, request) = *next;
                match permit(context, &request).boxed().await {
                    Ok(permit) => {
                        remember(&mut in_use, &permit);
                        context.permitted(permit).on_request(room, request);
                    }
                    Err(refusal) => refuse(context, &request, refusal),
                }
            }
        }
    }
}

async fn permit(context: &Context, request: &Request) -> Result<Permit, Refusal> {
    let permissions = request.permissions()?;
    for permission in &permissions {
        context.service.access.check(&context.caller, permission).await?;
    }
    Ok(Permit(Some(Arc::new(permissions))))
}

fn refuse(context: &Context, request: &Request, refusal: Refusal) {
    tracing::info!(peer = context.outbound.client().address, reason = refusal.message, "refused a request");
    match request.refused(refusal) {
        Some(answer) => context.send(answer),
        None => context.outbound.close(),
    }
}

fn remember(in_use: &mut Vec<Weak<Vec<Permission>>>, permit: &Permit) {
    if in_use.len() == in_use.capacity() {
        in_use.retain(|permit| permit.strong_count() > 0);
        in_use.reserve(in_use.len());
    }
    in_use.extend(permit.0.as_ref().map(Arc::downgrade));
}

async fn recheck(context: &Context, in_use: &[Weak<Vec<Permission>>]) -> Result<(), Denied> {
    for permit in in_use {
        let Some(permissions) = permit.upgrade() else { continue };
        for permission in permissions.iter() {
            context.service.access.check(&context.caller, permission).await?;
        }
        tokio::task::consume_budget().await;
    }
    Ok(())
}
