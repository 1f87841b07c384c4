//! A client of the admin REST API.

mod backups;
mod inspection;
mod lifecycle;
mod operations;
mod settings;

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::body::Body;
use hyper::client::conn::http1;
use hyper::{Request, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use magnetar_test_history::{Event, Outcome, RequestId};
use serde_json::Value;

use super::pulsar::consumer::subscription_name;
use super::{Context, PASSWORD, Retry, Socket, in_time};
use crate::cluster::HTTP_PORT;
use crate::plan::{StepId, TopicId, TopicKind};
use crate::probes;
use crate::world::sleep;

const REDIRECTS_MAX: usize = 10;
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The subscription that is left to expire.
const UNUSED_SUBSCRIPTION: &str = "unused";
const NO_BODY: &Value = &Value::Null;

pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(super) body: Value,
    /// Whether an earlier attempt failed in a way that leaves its effect unknown.
    pub(super) has_unanswered_attempt: bool,
}

impl Context {
    fn namespace_path(&self, topic: TopicId) -> String {
        format!("namespaces/{}", self.plan.topics[topic].namespace)
    }

    fn topic_path(&self, topic: TopicId) -> String {
        let plan = &self.plan.topics[topic];
        let root = if matches!(plan.kind, TopicKind::Scalable { .. }) { "scalable" } else { plan.domain() };
        format!("{root}/{}", plan.path())
    }

    fn partition_path(&self, topic: TopicId, partition: u32) -> String {
        self.plan.topics[topic].pulsar_name(partition).replace("://", "/")
    }

    fn subscription_path(&self, topic: TopicId, step: StepId) -> String {
        let is_scalable = matches!(self.plan.topics[topic].kind, TopicKind::Scalable { .. });
        let list = if is_scalable { "subscriptions" } else { "subscription" };
        format!("{}/{list}/{}", self.topic_path(topic), subscription_name(step))
    }

    /// Records the response to a request. `otherwise` is the outcome of any response that is not a success.
    fn record_response(&self, request: RequestId, response: &Response, otherwise: Outcome) {
        let outcome = if response.status.is_success() { Outcome::Applied } else { otherwise };
        let has_unanswered_attempt = response.has_unanswered_attempt;
        self.history.record(Event::Answered { request, outcome, has_unanswered_attempt });
    }

    /// Sends a request, and retries it until a broker returns anything but a server error.
    async fn admin(&self, method: &str, path: &str, body: &Value) -> Response {
        let mut has_unanswered_attempt = false;
        loop {
            match self.attempt(method, path, body).await {
                Ok(response) => return Response { has_unanswered_attempt, ..response },
                Err(retry) => retry.back_off(&self.cluster.world.dice).await,
            }
            has_unanswered_attempt = true;
        }
    }

    /// As [`Self::admin`], but also retries until the response is a success or has the `accepted` status. Waits for a
    /// deletion that continues in the background.
    async fn admin_until(&self, method: &str, path: &str, body: &Value, accepted: StatusCode) -> Response {
        let mut has_unanswered_attempt = false;
        loop {
            let response = self.admin(method, path, body).await;
            has_unanswered_attempt |= response.has_unanswered_attempt;
            if response.status == StatusCode::ACCEPTED {
                self.wait_for_deletion(path).await;
            }
            if response.status.is_success() || response.status == accepted {
                return Response { has_unanswered_attempt, ..response };
            }
            let retry = Retry(format!("{method} {path} returned {} {}", response.status, response.body));
            retry.back_off(&self.cluster.world.dice).await;
        }
    }

    /// Waits until the tenant or the namespace of a request is no longer being deleted.
    async fn wait_for_deletion(&self, request_path: &str) {
        probes::note_path("DeletionInBackground");
        let target = request_path.split_once('?').map_or(request_path, |(target, _)| target);
        let path = format!("{target}/deletion");
        loop {
            let Response { status, body, .. } = self.admin("GET", &path, NO_BODY).await;
            if status == StatusCode::NOT_FOUND || body["isBeingDeleted"].as_bool() == Some(false) {
                return;
            }
            sleep(DELETION_POLL_INTERVAL).await;
        }
    }

    /// Retries a request until it succeeds or reports that its object already exists, and returns the response's body.
    pub(crate) async fn demand(&self, method: &str, path: &str, body: &Value) -> Value {
        self.admin_until(method, path, body, StatusCode::CONFLICT).await.body
    }

    /// Sends a request once, to any broker. A path without a leading slash is below `/admin/v2`.
    pub(crate) async fn attempt(&self, method: &str, path: &str, body: &Value) -> Result<Response, Retry> {
        in_time(self.exchange(&self.any_broker(HTTP_PORT), method, path, body)).await
    }

    async fn exchange(
        &self,
        broker: &str,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<Response, Retry> {
        let root = if path.starts_with('/') { "" } else { "/admin/v2/" };
        let mut uri: Uri = format!("http://{broker}{root}{path}").parse()?;
        for _ in 0..REDIRECTS_MAX {
            let authority = uri.authority().map_or("", |authority| authority.as_str());
            let stream = Socket::connect(self, authority).await?.stream;
            let io = TokioIo::new(tokio::io::join(stream.reader, stream.writer));
            let (mut sender, connection) = http1::handshake(io).await?;
            tokio::spawn(connection);
            let mut request = Request::builder()
                .method(method)
                .uri(uri.path_and_query().map_or("/", |target| target.as_str()))
                .header(header::HOST, authority)
                .header(header::CONTENT_TYPE, "application/json");
            if let Some(user) = self.settings.user {
                let login = BASE64_STANDARD.encode(format!("{user}:{PASSWORD}"));
                request = request.header(header::AUTHORIZATION, format!("Basic {login}"));
            }
            let request = request.body(if body.is_null() { String::new() } else { body.to_string() })?;
            let (head, mut incoming) = sender.send_request(request).await?.into_parts();
            if let Some(location) =
                head.headers.get(header::LOCATION).filter(|_| head.status.is_redirection())
            {
                uri = location.to_str()?.parse()?;
                continue;
            }
            let mut bytes = Vec::new();
            while let Some(frame) =
                std::future::poll_fn(|cx| std::pin::Pin::new(&mut incoming).poll_frame(cx)).await
            {
                bytes.extend_from_slice(frame?.data_ref().map_or(&[], |data| data));
            }
            let body =
                serde_json::from_slice(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
            if head.status.is_server_error() {
                return Err(Retry(format!("{method} {path} returned {} {body}", head.status)));
            }
            return Ok(Response { status: head.status, body, has_unanswered_attempt: false });
        }
        Err(Retry(format!("{method} {path} was redirected too often")))
    }
}
