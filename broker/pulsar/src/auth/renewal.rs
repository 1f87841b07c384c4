//! Credentials that end while their connection is open: the client is asked for fresh ones with AUTH_CHALLENGE.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use magnetar_broker_core::access::Login;
use magnetar_common::identity::{Credentials, Rejected};
use magnetar_common::net::Link;
use magnetar_proto::pulsar::api;
use tokio::sync::mpsc;

use crate::connection::context::Context;

/// How often credentials are verified again: their key or their user may have been removed.
const VERIFY_EVERY: Duration = Duration::from_secs(60);
/// For the client's answer.
const PATIENCE: Duration = Duration::from_secs(4);
/// Clients take this challenge for the request to get fresh credentials.
const REFRESH: &[u8] = b"PULSAR_AUTH_REFRESH";

/// What a connection was admitted by.
pub(crate) struct Renewal {
    pub(crate) login: Login,
    pub(crate) link: Link,
    pub(crate) expires_ms: Option<u64>,
}

impl Renewal {
    /// Resolves when the connection has no good credentials any more.
    pub(crate) async fn run(
        mut self,
        context: &Context,
        mut answers: mpsc::Receiver<api::AuthData>,
    ) -> Rejected {
        let clock = &context.service.clock;
        loop {
            clock.sleep(self.time_left(context).min(VERIFY_EVERY)).await;
            if !self.time_left(context).is_zero()
                && matches!(self.verify(context).boxed().await, Ok(()) | Err(Rejected::Unavailable(_)))
            {
                continue;
            }
            let renewed = tokio::select! {
                biased;
                renewed = self.renew(context, &mut answers).boxed() => renewed,
                () = clock.sleep(PATIENCE) => Err(Rejected::Invalid("the credentials were not renewed in time")),
            };
            if let Err(rejected) = renewed {
                return rejected;
            }
        }
    }

    fn time_left(&self, context: &Context) -> Duration {
        Duration::from_millis(
            self.expires_ms.unwrap_or(u64::MAX).saturating_sub(context.service.clock.unix_ms()),
        )
    }

    /// Also clients that do not announce it are asked: the Rust crate answers all the same.
    async fn renew(
        &mut self,
        context: &Context,
        answers: &mut mpsc::Receiver<api::AuthData>,
    ) -> Result<(), Rejected> {
        let method = self.login.credentials.method().0;
        context.send(api::CommandAuthChallenge {
            challenge: Some(api::AuthData {
                auth_method_name: Some(method.into()),
                auth_data: Some(Bytes::from_static(REFRESH)),
            }),
            protocol_version: Some(context.outbound.client().protocol),
            ..Default::default()
        });
        let answer = answers.recv().await.unwrap_or_default();
        self.login.credentials = Credentials::of_method(method, answer.auth_data());
        self.verify(context).await
    }

    async fn verify(&mut self, context: &Context) -> Result<(), Rejected> {
        let (caller, expires_ms) = context.service.access.admit(&self.login, &self.link).await?;
        if caller != *context.caller {
            return Err(Rejected::Invalid("the new credentials are of another role"));
        }
        self.expires_ms = expires_ms;
        Ok(())
    }
}
