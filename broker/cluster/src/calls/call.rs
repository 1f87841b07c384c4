//! Defines one call to another broker, and sends it to a given broker or to a topic's owner.

use std::marker::PhantomData;
use std::time::Duration;

use axum::http::Method;
use bytes::Bytes;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::cancellation::within;
use magnetar_common::topic_name::TopicName;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::answer::{Answer, CallError, Failure, Verdict};
use super::http::{PeerAnswer, PeerClient, Unreachable};
use super::routes::Route;
use super::{Calls, Following};
use crate::lookup::Owner;

/// The default timeout of a lookup together with the attempt at another broker.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which a topic that is between two owners is looked up again, which outlasts a dead broker's default lease.
const FOLLOW_TIME: Duration = Duration::from_secs(4);
/// The time after the start of a call from which it is not repeated, because its failure was no quick refusal.
const REPEAT_TIME: Duration = Duration::from_secs(5);

/// A request with a reply of type `R`. Only [`routes`](super::routes) and [`Endpoint`] build one.
pub struct Call<R> {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) body: Bytes,
    pub(super) caller: Option<Caller>,
    /// The timeout of the whole call, even if this broker does the work.
    timeout: Option<Duration>,
    /// Whether the call may be sent again after it has failed, although it may have taken effect.
    is_repeatable: bool,
    /// Whether a broker that does not own the subject sends the call on to the owner, or claims the subject's bundle.
    is_redirected: bool,
    decode: fn(PeerAnswer) -> Result<R, CallError>,
}

/// A route between brokers, with the types of its request and its reply. The caller and the server share one constant.
pub struct Endpoint<Q, R> {
    pub route: Route,
    types: PhantomData<fn(Q) -> R>,
}

impl<Q: Serialize, R: DeserializeOwned> Endpoint<Q, R> {
    pub const fn new(route: Route) -> Self {
        Endpoint { route, types: PhantomData }
    }

    pub fn call(&self, request: &Q) -> Call<R> {
        let call = Call::for_json(self.route.method(), self.route.path().to_owned()).not_redirected();
        if call.method == Method::GET { call } else { call.with_json(request) }
    }
}

impl<R: DeserializeOwned> Call<R> {
    /// An empty response is read as `null`.
    pub(super) fn for_json(method: Method, path: String) -> Self {
        Call::new(method, path, |answer| {
            let body = successful(answer)?;
            Ok(serde_json::from_slice(if body.is_empty() { b"null" } else { &body })?)
        })
    }
}

impl Call<()> {
    pub(super) fn for_success(method: Method, path: String) -> Self {
        Call::new(method, path, |answer| successful(answer).map(drop))
    }
}

pub(super) fn successful(answer: PeerAnswer) -> Result<Bytes, CallError> {
    if answer.is_success() { Ok(answer.body) } else { Err(CallError::Refused(answer)) }
}

impl<R> Call<R> {
    pub(super) fn new(method: Method, path: String, decode: fn(PeerAnswer) -> Result<R, CallError>) -> Self {
        let body = Bytes::new();
        Call {
            method,
            path,
            body,
            caller: None,
            timeout: None,
            is_repeatable: true,
            is_redirected: true,
            decode,
        }
    }

    pub(super) fn with_json(self, body: &impl Serialize) -> Self {
        let body =
            serde_json::to_vec(body).expect("the maps of a request have only strings and numbers as keys");
        Call { body: body.into(), ..self }
    }

    pub(super) fn with_bytes(self, body: Bytes) -> Self {
        Call { body, ..self }
    }

    pub(super) fn not_redirected(self) -> Self {
        Call { is_redirected: false, ..self }
    }

    /// Gives the call no more permissions than `caller` has.
    pub fn for_caller(self, caller: &Caller) -> Self {
        Call { caller: Some(caller.clone()), ..self }
    }

    /// Replaces the default timeout. Unlike that one, this timeout also cancels the work if this broker is the owner.
    pub fn within(self, timeout: Duration) -> Self {
        Call { timeout: Some(timeout), ..self }
    }

    /// Allows only one attempt, for a call that must not take effect twice or whose caller retries by itself.
    pub fn once(self) -> Self {
        Call { is_repeatable: false, ..self }
    }

    fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(TIMEOUT)
    }

    fn timed_out(&self, subject: &str) -> CallError {
        Unreachable::new(format!("{subject} did not respond within {:?}; retry the request", self.timeout()))
            .into()
    }
}

impl PeerClient {
    /// Makes one attempt of a call. `may_follow` decides about the target of a redirect.
    pub(super) async fn attempt<R>(
        &self,
        broker: &Owner,
        call: &Call<R>,
        may_follow: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<R, CallError> {
        let may_follow = |url: &str| call.is_redirected && may_follow(url);
        let body = call.body.clone();
        let answer = self.call_following(
            call.caller.as_ref(),
            broker,
            call.method.clone(),
            &call.path,
            body,
            &may_follow,
        );
        (call.decode)(answer.await?)
    }
}

impl Calls {
    /// Sends a call to one broker, once.
    pub async fn call<R>(&self, broker: &Owner, call: &Call<R>) -> Answer<R> {
        let may_follow = |url: &str| self.may_follow(url);
        let outcome =
            within(&self.clock, call.timeout(), self.peers.attempt(broker, call, &may_follow)).await;
        outcome.unwrap_or_else(|| Err(call.timed_out(&format!("broker {}", broker.http_url)))).into()
    }

    /// Sends a call to the owner of a topic, and follows the topic if it moves meanwhile. If this broker is the owner,
    /// `here` does the work instead.
    pub async fn call_owner<R, E: Failure, F: Future<Output = Result<R, E>>>(
        &self,
        topic: &TopicName,
        call: &Call<R>,
        here: impl Fn() -> F,
    ) -> Answer<R, E> {
        let timed_out = || call.timed_out(&format!("the broker of {topic}"));
        let elsewhere = || async {
            let may_follow = |url: &str| self.may_follow(url);
            while let Some(owner) = self.locate_for_call(topic, call.is_redirected).await? {
                tokio::select! {
                    biased;
                    reply = self.peers.attempt(&owner, call, &may_follow) => return reply.map(Some),
                    // A broker that is paused or cut off never answers, although its topics have moved.
                    () = self.departure_of(&owner), if call.is_repeatable => {}
                }
            }
            Ok(None)
        };
        let attempt = || async {
            match within(&self.clock, call.timeout(), elsewhere()).await.ok_or_else(timed_out)?? {
                Some(reply) => Ok(reply),
                None => Box::pin(here()).await,
            }
        };
        let repeat_until = self.clock.now() + REPEAT_TIME;
        let has_moved = |error: &E| {
            call.is_repeatable && error.verdict() == Verdict::Moved && self.clock.now() < repeat_until
        };
        let attempts = async {
            let mut following = Following::for_at_most(FOLLOW_TIME);
            loop {
                match attempt().await {
                    Err(error) if has_moved(&error) && !following.has_ended() => {}
                    done => return done,
                }
                following.wait(self, topic).await;
            }
        };
        let expiry = async {
            match call.timeout {
                Some(timeout) => self.clock.sleep(timeout).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            outcome = attempts => outcome.into(),
            () = expiry => Answer::Unknown(timed_out().into()),
        }
    }
}
