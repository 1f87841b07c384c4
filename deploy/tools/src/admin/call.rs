//! Sends requests to the admin REST API and reads the responses.

use std::fmt;
use std::io::{BufRead, BufReader, ErrorKind};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use magnetar_broker_admin::{HINTS, PARTIAL, plan};
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::{HeaderValue, Request, Response, header};

use super::Reply;
use super::planning::Planned;
use crate::login::{Login, is_plaintext_peer};

/// Number of requests that a bulk operation sends at a time, for which a pool keeps connections.
pub const REQUESTS_AT_A_TIME: usize = 8;

/// Maximum number of redirects to follow. More would mean that the brokers disagree about the owner.
const REDIRECTS_MAX: usize = 10;

/// Timeout for one HTTP request. It allows for the slowest operation, the deletion of a namespace.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for a read that was redirected to a topic's owner, which may be paused. A live owner answers sooner, even if
/// its object store is silent.
const OWNER_READ_TIMEOUT: Duration = Duration::from_secs(45);

/// Timeout for a plan. A broker stops counting messages long before it.
const PLAN_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum size of a response body that is read into memory for printing.
const RESPONSE_BYTES_MAX: u64 = 256 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    Get,
    Put,
    Post,
    Delete,
}

impl Method {
    fn name(self) -> &'static str {
        match self {
            Method::Get => "GET",
            Method::Put => "PUT",
            Method::Post => "POST",
            Method::Delete => "DELETE",
        }
    }
}

#[derive(Clone, Debug)]
pub struct Call {
    pub method: Method,
    /// The request path, including the query string.
    pub path: String,
    pub body: Option<Value>,
}

/// The error for a response that is no success.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Refused {
    status: u16,
    message: String,
}

impl Refused {
    /// Turns a refusal with this status into `None`.
    pub fn tolerate<T>(status: u16, outcome: Result<T>) -> Result<Option<T>> {
        match outcome {
            Err(error) if error.downcast_ref::<Refused>().is_some_and(|refused| refused.status == status) => {
                Ok(None)
            }
            outcome => outcome.map(Some),
        }
    }
}

/// A client for one broker's REST API, with its credentials.
#[derive(Clone, Debug)]
pub struct Rest {
    base: String,
    login: Login,
    /// The prefix of the login flags that an error recommends.
    flag_prefix: &'static str,
    /// The open connections to `base`. Without them, each request has a connection of its own.
    pool: Option<ureq::Agent>,
}

impl Rest {
    pub fn new(url: &str, login: Login) -> Result<Rest> {
        match url.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase()).as_deref() {
            Some(scheme @ ("http" | "https")) => {
                if scheme == "http" {
                    login.check_plain_text("https")?;
                }
                Ok(Rest { base: url.trim_end_matches('/').to_owned(), login, flag_prefix: "--", pool: None })
            }
            None => bail!("--admin-url {url} has no scheme; use http://{url}"),
            Some(_) => bail!(
                "--admin-url {url} is not an HTTP URL; use the broker's HTTP port, as in \
                 http://127.0.0.1:8080"
            ),
        }
    }

    /// Returns a client for the source of a migration, which has login flags of its own.
    pub fn of_source(url: &str, login: Login) -> Result<Rest> {
        Ok(Rest { flag_prefix: "--source-", ..Rest::new(url, login)? })
    }

    /// Returns a client that keeps its connections open. Thousands of requests would use up the local ports otherwise.
    pub fn with_pool(&self) -> Result<Rest> {
        let pool = Some(agent(&self.base, &self.login, Some(TIMEOUT))?);
        Ok(Rest { base: self.base.clone(), login: self.login.clone(), flag_prefix: self.flag_prefix, pool })
    }

    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.decode(&self.text(path)?)
    }

    pub fn decode<T: DeserializeOwned>(&self, response: &str) -> Result<T> {
        serde_json::from_str(response).with_context(|| {
            format!("the response from {} does not come from a Magnetar broker; check --admin-url", self.base)
        })
    }

    pub fn text(&self, path: &str) -> Result<String> {
        self.send(&Call { method: Method::Get, path: path.into(), body: None })
    }

    pub fn post(&self, path: String, body: Value) -> Result<Value> {
        Ok(serde_json::from_str(&self.send(&Call { method: Method::Post, path, body: Some(body) })?)?)
    }

    /// Returns one header of the response to a GET request, without reading the body.
    pub fn header(&self, path: String, name: &str) -> Result<Option<String>> {
        let response = self.open(&Call { method: Method::Get, path, body: None }, Some(TIMEOUT))?;
        Ok(response.headers().get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()))
    }

    /// Sends a POST request whose response has no content.
    pub fn set(&self, path: String, body: Value) -> Result<()> {
        self.send(&Call { method: Method::Post, path, body: Some(body) }).map(drop)
    }

    pub fn put(&self, path: String, body: Value) -> Result<()> {
        self.send(&Call { method: Method::Put, path, body: Some(body) }).map(drop)
    }

    /// Creates something with a PUT request, unless it exists.
    pub fn ensure(&self, path: String, body: Option<Value>) -> Result<()> {
        Refused::tolerate(409, self.send(&Call { method: Method::Put, path, body })).map(drop)
    }

    pub fn remove(&self, path: String) -> Result<()> {
        self.send(&Call { method: Method::Delete, path, body: None }).map(drop)
    }

    /// Sends a GET request without an overall timeout and returns a reader for the possibly endless response.
    pub fn stream(&self, path: String) -> Result<impl BufRead + use<>> {
        Ok(BufReader::new(
            self.open(&Call { method: Method::Get, path, body: None }, None)?.into_body().into_reader(),
        ))
    }

    /// Works like [`Self::stream`], with a POST request.
    pub fn post_and_stream(&self, path: String) -> Result<impl BufRead + use<>> {
        Ok(BufReader::new(
            self.open(&Call { method: Method::Post, path, body: None }, None)?.into_body().into_reader(),
        ))
    }

    /// Sends a request and returns the body of a successful response. Blocks for at most two minutes per
    /// redirect hop, and then for as long as a deletion continues in the background.
    pub fn send(&self, call: &Call) -> Result<String> {
        Ok(self.exchange(call)?.text)
    }

    /// Works like [`Self::send`], and also returns whether the answer is partial.
    pub(super) fn exchange(&self, call: &Call) -> Result<Reply> {
        let response = self.open(call, Some(TIMEOUT))?;
        if call.method == Method::Delete && response.status().as_u16() == 202 {
            super::deletion::follow(self, call)?;
            return Ok(Reply { text: String::new(), is_partial: false });
        }
        let is_partial = response.headers().contains_key(PARTIAL);
        Ok(Reply { text: read(response.into_body())?, is_partial })
    }

    /// Asks what a request would change. Fails if the request itself would not reach its handler.
    pub fn plan(&self, call: &Call) -> Result<Planned> {
        let url = format!("{}{}{}", self.base, plan::PATH, call.path);
        let authorization = self.login.credentials().read()?.header();
        let response = match call.send_to(&agent(&url, &self.login, Some(PLAN_TIMEOUT))?, &url, authorization)
        {
            Ok(response) => response,
            Err(ureq::Error::Timeout(_)) => {
                return Ok(Planned::Unknown(anyhow!(
                    "{} did not respond within {PLAN_TIMEOUT:?}",
                    self.base
                )));
            }
            // A server that cannot plan may close the connection before it has read a large body.
            Err(ureq::Error::Io(error))
                if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) =>
            {
                return Ok(Planned::Refused(anyhow!("{} closed the connection ({error})", self.base)));
            }
            Err(error) => return Err(transport_error(&url, &error, PLAN_TIMEOUT)),
        };
        let Some(stage) = response.headers().get(plan::HEADER).cloned() else {
            return Ok(Planned::Unsupported);
        };
        let status = response.status();
        let text = read(response.into_body())?;
        if status.is_success() {
            return Ok(Planned::Plan(self.decode(&text)?));
        }
        let message = error_message(status.as_u16(), &text, self.flag_prefix);
        let error = Refused { status: status.as_u16(), message }.into();
        if stage == plan::NOT_ADMITTED {
            return Err(error);
        }
        Ok(if status.is_client_error() { Planned::Refused(error) } else { Planned::Unknown(error) })
    }

    fn open(&self, call: &Call, mut overall_timeout: Option<Duration>) -> Result<Response<ureq::Body>> {
        let mut url = format!("{}{}", self.base, call.path);
        let authorization = self.login.credentials().read()?.header();
        for redirects in 0..=REDIRECTS_MAX {
            let agent = match &self.pool {
                Some(pool) if redirects == 0 && overall_timeout == Some(TIMEOUT) => pool.clone(),
                _ => agent(&url, &self.login, overall_timeout)?,
            };
            let response = call
                .send_to(&agent, &url, authorization.clone())
                .map_err(|error| transport_error(&url, &error, overall_timeout.unwrap_or(TIMEOUT)))?;
            match (response.status().as_u16(), response.headers().get(header::LOCATION)) {
                (200..=299, _) => return Ok(response),
                (301 | 302 | 307 | 308, Some(location)) => {
                    let location = location.to_str()?;
                    ensure!(
                        is_encrypted(location) || !is_encrypted(&url),
                        "refusing to follow a redirect from HTTPS to {location}, which does not use TLS"
                    );
                    url = location.to_owned();
                    if call.method == Method::Get {
                        overall_timeout = overall_timeout.map(|_| OWNER_READ_TIMEOUT);
                    }
                }
                (status, _) => {
                    let message = error_message(status, &read(response.into_body())?, self.flag_prefix);
                    bail!(Refused { status, message })
                }
            }
        }
        bail!("too many redirects: the brokers disagree about the owner; retry in a moment")
    }
}

impl Call {
    fn send_to(
        &self,
        agent: &ureq::Agent,
        url: &str,
        authorization: Option<HeaderValue>,
    ) -> Result<Response<ureq::Body>, ureq::Error> {
        let mut request = Request::builder().method(self.method.name()).uri(url).header(HINTS, "true");
        if let Some(value) = authorization {
            request = request.header(header::AUTHORIZATION, value);
        }
        match (self.method, &self.body) {
            (Method::Get | Method::Delete, _) => agent.run(request.body(())?),
            (_, Some(body)) => {
                agent.run(request.header(header::CONTENT_TYPE, "application/json").body(body.to_string())?)
            }
            (_, None) => agent.run(request.body("")?),
        }
    }
}

/// Reads a response as text. One that is not UTF-8, such as a message's payload, gets escapes.
fn read(body: ureq::Body) -> Result<String> {
    let bytes = body.into_with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
    Ok(String::from_utf8(bytes).unwrap_or_else(|error| magnetar_common::text::for_terminal(error.as_bytes())))
}

fn transport_error(url: &str, error: &ureq::Error, timeout: Duration) -> anyhow::Error {
    let broker = url.split('/').take(3).collect::<Vec<_>>().join("/");
    match error {
        _ if is_plaintext_peer(error) => {
            anyhow!("{broker} does not use TLS; use http://, or the broker's --https-port")
        }
        ureq::Error::Timeout(_) => anyhow!(
            "{broker} did not respond within {timeout:?}; the operation may still be running, so check its \
             result before you retry"
        ),
        _ => anyhow!(
            "cannot reach {broker} ({error}); check that a broker is running there, or set --admin-url"
        ),
    }
}

fn is_encrypted(url: &str) -> bool {
    url.to_ascii_lowercase().starts_with("https://")
}

fn agent(url: &str, login: &Login, overall_timeout: Option<Duration>) -> Result<ureq::Agent> {
    let config = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .max_idle_connections_per_host(REQUESTS_AT_A_TIME)
        .max_redirects(0)
        .max_redirects_will_error(false)
        .timeout_connect(Some(TIMEOUT))
        .timeout_global(overall_timeout);
    if is_encrypted(url) {
        return Ok(login.tls()?.https_agent(config.build())?);
    }
    Ok(config.build().into())
}

/// Formats an HTTP error response as one line. Uses the `reason` field if the body is JSON, as it is from
/// Pulsar brokers.
fn error_message(status: u16, text: &str, prefix: &str) -> String {
    let reason = serde_json::from_str::<Value>(text).ok();
    let reason = reason.as_ref().and_then(|reason| reason.get("reason")).and_then(Value::as_str);
    match reason.unwrap_or(text.trim()) {
        "" => format!("the request failed with HTTP {status}"),
        reason if status == 401 => {
            let folder = if prefix == "--" { "--credentials, " } else { "" };
            format!(
                "{reason} (HTTP 401); log in with {folder}{prefix}token-file, {prefix}user or {prefix}tls-cert"
            )
        }
        reason => format!("{reason} (HTTP {status})"),
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let method = self.method.name();
        write!(f, "{method} {}", self.path)?;
        self.body.as_ref().map_or(Ok(()), |body| write!(f, " {body}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_message_includes_the_reason_from_json_or_text() {
        assert_eq!(error_message(404, r#"{"reason":"no such topic"}"#, "--"), "no such topic (HTTP 404)");
        assert_eq!(error_message(500, "oh\n", "--"), "oh (HTTP 500)");
        assert_eq!(error_message(503, "", "--"), "the request failed with HTTP 503");
    }
}
