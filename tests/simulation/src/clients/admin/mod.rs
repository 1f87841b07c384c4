//! A client of the admin REST API.

use hyper::body::Body;
use hyper::client::conn::http1;
use hyper::{Request, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use serde_json::Value;

use super::{Context, Retry, Socket, in_time};
use crate::cluster::HTTP_PORT;

const REDIRECTS_MAX: usize = 10;

pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) body: Value,
    /// Whether an earlier attempt failed in a way that leaves its effect unknown.
    pub(crate) has_unanswered_attempt: bool,
}

impl Context {
    /// Sends a request, and retries it until a broker returns anything but a server error.
    pub(crate) async fn admin(&self, method: &str, path: &str, body: &Value) -> Response {
        let mut has_unanswered_attempt = false;
        loop {
            match in_time(self.attempt(method, path, body)).await {
                Ok((status, body)) => return Response { status, body, has_unanswered_attempt },
                Err(retry) => retry.back_off(&self.cluster.world.dice).await,
            }
            has_unanswered_attempt = true;
        }
    }

    /// As [`Self::admin`], but also retries until the response is a success or has the `accepted` status.
    pub(crate) async fn admin_until(
        &self,
        method: &str,
        path: &str,
        body: &Value,
        accepted: Option<StatusCode>,
    ) -> Response {
        let mut has_unanswered_attempt = false;
        loop {
            let response = self.admin(method, path, body).await;
            has_unanswered_attempt |= response.has_unanswered_attempt;
            if response.status.is_success() || Some(response.status) == accepted {
                return Response { has_unanswered_attempt, ..response };
            }
            let retry = Retry(format!("{method} {path} returned {} {}", response.status, response.body));
            retry.back_off(&self.cluster.world.dice).await;
        }
    }

    async fn attempt(&self, method: &str, path: &str, body: &Value) -> Result<(StatusCode, Value), Retry> {
        let mut uri: Uri =
            format!("http://{}/admin/v2/{path}", self.cluster.any_broker(HTTP_PORT)).parse()?;
        for _ in 0..REDIRECTS_MAX {
            let authority = uri.authority().map_or("", |authority| authority.as_str());
            let stream = Socket::connect(self, authority).await?.stream;
            let io = TokioIo::new(tokio::io::join(stream.reader, stream.writer));
            let (mut sender, connection) = http1::handshake(io).await?;
            tokio::spawn(connection);
            let request = Request::builder()
                .method(method)
                .uri(uri.path_and_query().map_or("/", |target| target.as_str()))
                .header(header::HOST, authority)
                .header(header::CONTENT_TYPE, "application/json")
                .body(if body.is_null() { String::new() } else { body.to_string() })?;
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
            let body = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
            if head.status.is_server_error() {
                return Err(Retry(format!("{method} {path} returned {} {body}", head.status)));
            }
            return Ok((head.status, body));
        }
        Err(Retry(format!("{method} {path} was redirected too often")))
    }
}
