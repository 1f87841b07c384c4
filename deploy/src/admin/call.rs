//! One request of the admin REST, and its answer.

use std::fmt;
use std::io::{BufRead, BufReader};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use magnetar_broker::admin::HINTS;
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::{HeaderValue, Request, Response, header};

use crate::login::{Login, lacks_tls};

/// Brokers send clients on to the owner; more hops mean that they do not agree on who that is.
const REDIRECTS_MAX: usize = 10;

/// Deleting a large namespace takes a while; nothing takes longer.
const TIMEOUT: Duration = Duration::from_secs(120);

/// An answer is shown to a person.
const ANSWER_BYTES_MAX: u64 = 256 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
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

#[derive(Debug)]
pub(super) struct Call {
    pub(super) method: Method,
    /// With the query.
    pub(super) path: String,
    pub(super) body: Option<Value>,
}

/// The REST of one broker, and how to be let in.
#[derive(Clone, Debug)]
pub(crate) struct Rest {
    base: String,
    login: Login,
}

impl Rest {
    pub(crate) fn new(url: &str, login: Login) -> Result<Rest> {
        match url.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase()).as_deref() {
            Some("http" | "https") => Ok(Rest { base: url.trim_end_matches('/').to_owned(), login }),
            None => bail!("--admin-url {url} has no scheme: write http://{url}"),
            Some(_) => bail!(
                "--admin-url {url} is not HTTP: name the broker's HTTP port, as in http://127.0.0.1:8080"
            ),
        }
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let answer = serde_json::from_str(&self.text(path)?);
        answer.with_context(|| format!("{} does not answer as Magnetar does; check --admin-url", self.base))
    }

    pub(crate) fn text(&self, path: &str) -> Result<String> {
        self.send(&Call { method: Method::Get, path: path.into(), body: None })
    }

    pub(crate) fn post(&self, path: String, body: Value) -> Result<Value> {
        Ok(serde_json::from_str(&self.send(&Call { method: Method::Post, path, body: Some(body) })?)?)
    }

    /// An answer that may have no end.
    pub(crate) fn stream(&self, path: String) -> Result<impl BufRead + use<>> {
        Ok(BufReader::new(self.open(&Call { method: Method::Get, path, body: None }, None)?.into_reader()))
    }

    /// Gives the body of a good answer. Blocks until it is there, at most two minutes a hop.
    pub(super) fn send(&self, call: &Call) -> Result<String> {
        read(self.open(call, Some(TIMEOUT))?)
    }

    fn open(&self, call: &Call, whole_within: Option<Duration>) -> Result<ureq::Body> {
        let mut url = format!("{}{}", self.base, call.path);
        let authorization = self.login.credentials().read()?.header();
        for _ in 0..=REDIRECTS_MAX {
            let agent = agent(&url, &self.login, whole_within)?;
            let answer = call
                .send_to(&agent, &url, authorization.clone())
                .map_err(|error| unanswered(&url, &error))?;
            match (answer.status().as_u16(), answer.headers().get(header::LOCATION)) {
                (200..=299, _) => return Ok(answer.into_body()),
                (301 | 302 | 307 | 308, Some(location)) => {
                    let location = location.to_str()?;
                    ensure!(
                        is_encrypted(location) || !is_encrypted(&url),
                        "the broker sends this call on to {location}, without TLS"
                    );
                    url = location.to_owned();
                }
                (status, _) => bail!("{}", refusal(status, &read(answer.into_body())?)),
            }
        }
        bail!("the brokers send each other's callers in a circle; try again in a moment")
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

fn read(body: ureq::Body) -> Result<String> {
    Ok(body.into_with_config().limit(ANSWER_BYTES_MAX).read_to_string()?)
}

fn unanswered(url: &str, error: &ureq::Error) -> anyhow::Error {
    let broker = url.split('/').take(3).collect::<Vec<_>>().join("/");
    match error {
        _ if lacks_tls(error) => {
            anyhow!("{broker} answers without TLS; use http://, or the broker's --https-port")
        }
        ureq::Error::Timeout(_) => anyhow!(
            "{broker} has not answered in {TIMEOUT:?}; a change may go on there: look before you repeat it"
        ),
        _ => anyhow!(
            "{broker} does not answer ({error}); check that a broker serves there, or name one with --admin-url"
        ),
    }
}

fn is_encrypted(url: &str) -> bool {
    url.to_ascii_lowercase().starts_with("https://")
}

fn agent(url: &str, login: &Login, whole_within: Option<Duration>) -> Result<ureq::Agent> {
    let mut config = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .max_redirects_will_error(false)
        .timeout_connect(Some(TIMEOUT))
        .timeout_global(whole_within);
    if is_encrypted(url) {
        config = config.tls_config(login.tls()?.for_https()?);
    }
    Ok(config.build().into())
}

/// Pulsar's brokers put the reason into JSON.
fn refusal(status: u16, text: &str) -> String {
    let reason = serde_json::from_str::<Value>(text).ok();
    let reason = reason.as_ref().and_then(|reason| reason.get("reason")).and_then(Value::as_str);
    match reason.unwrap_or(text.trim()) {
        "" => format!("refused with HTTP {status}"),
        reason if status == 401 => {
            format!("{reason} (HTTP 401); log in with --token-file, --user or --tls-cert")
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
    fn a_refusal_tells_the_reason_however_it_was_given() {
        assert_eq!(refusal(404, r#"{"reason":"no such topic"}"#), "no such topic (HTTP 404)");
        assert_eq!(refusal(500, "oh\n"), "oh (HTTP 500)");
        assert_eq!(refusal(503, ""), "refused with HTTP 503");
    }
}
