//! Sends HTTP requests to the admin REST API of the process under test.

use anyhow::{Context, Result};
use magnetar_common::net::tls::TlsClientConfig;
use serde_json::Value;
use std::time::Duration;

/// An HTTP response, with the body as text.
#[derive(Debug)]
pub struct HttpResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The whole body.
    pub body: String,
    /// The `Location` header of a redirect.
    pub location: Option<String>,
}

impl HttpResponse {
    /// Parses the body as JSON.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_str(&self.body).with_context(|| format!("not JSON: {} {}", self.status, self.body))
    }
}

/// Timeout for a whole request, so that a test fails instead of hanging if the server never responds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);

fn agent() -> ureq::Agent {
    settings().build().into()
}

fn settings() -> ureq::config::ConfigBuilder<ureq::typestate::AgentScope> {
    let config = ureq::Agent::config_builder().http_status_as_error(false).max_redirects(0);
    config.timeout_global(Some(REQUEST_TIMEOUT))
}

fn read_response(response: ureq::http::Response<ureq::Body>) -> Result<HttpResponse> {
    let status = response.status().as_u16();
    let location =
        response.headers().get("location").and_then(|value| value.to_str().ok()).map(str::to_owned);
    let body = response.into_body().read_to_string().context("read the response body")?;
    Ok(HttpResponse { status, body, location })
}

/// Sends a request with any method, headers and a JSON body. An `https://` URL needs `tls`.
pub fn call(
    method: &str,
    url: &str,
    headers: &[(&str, &str)],
    body: &str,
    tls: Option<&TlsClientConfig>,
) -> Result<HttpResponse> {
    let request =
        ureq::http::Request::builder().method(method).uri(url).header("content-type", "application/json");
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let agent = match tls {
        Some(tls) => tls.https_agent(settings().build())?,
        None => agent(),
    };
    let response = match method {
        "PUT" | "POST" => agent.run(request.body(body)?),
        _ => agent.run(request.body(())?),
    };
    read_response(response.with_context(|| format!("{method} {url}"))?)
}

/// Sends a GET request.
pub fn get(url: &str) -> Result<HttpResponse> {
    read_response(agent().get(url).call().with_context(|| format!("GET {url}"))?)
}

/// Sends a PUT request with an optional JSON body.
pub fn put(url: &str, body: Option<&Value>) -> Result<HttpResponse> {
    let request = agent().put(url);
    read_response(
        match body {
            Some(body) => request.send_json(body),
            None => request.send_empty(),
        }
        .with_context(|| format!("PUT {url}"))?,
    )
}

/// Sends a POST request with an optional JSON body.
pub fn post(url: &str, body: Option<&Value>) -> Result<HttpResponse> {
    let request = agent().post(url);
    read_response(
        match body {
            Some(body) => request.send_json(body),
            None => request.send_empty(),
        }
        .with_context(|| format!("POST {url}"))?,
    )
}

/// Sends a DELETE request.
pub fn delete(url: &str) -> Result<HttpResponse> {
    read_response(agent().delete(url).call().with_context(|| format!("DELETE {url}"))?)
}
