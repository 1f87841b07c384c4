//! Sends requests to the Kubernetes API with the service account of a pod.
//!
//! The controller and `magnetar credentials` use this module. It knows no kind of object.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use magnetar_common::net::tls::TlsClientConfig;
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::{Method, Request, StatusCode};

/// The URL under which a pod reaches the API server.
pub const API_SERVER: &str = "https://kubernetes.default.svc";
/// The directory in which Kubernetes gives a pod its service account.
pub const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
pub(super) const JSON: &str = "application/json";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response. Fits the list of several thousand pods.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

/// A client for one namespace of a Kubernetes cluster.
pub struct Api {
    agent: ureq::Agent,
    url: String,
    namespace: String,
    /// The token is read for each request, because Kubernetes replaces it before it expires.
    token_file: PathBuf,
}

/// The API server's response to a request that it has rejected.
#[derive(Debug, thiserror::Error)]
#[error("{message} (HTTP {})", status.as_u16())]
struct Rejected {
    status: StatusCode,
    message: String,
}

/// Returns whether the API server has rejected a request with this status.
pub(crate) fn has_status(error: &anyhow::Error, status: StatusCode) -> bool {
    error.downcast_ref::<Rejected>().is_some_and(|rejected| rejected.status == status)
}

impl Api {
    /// Reads the credentials of a service account from the directory in which Kubernetes provides them.
    pub fn new(url: &str, account_dir: &Path) -> Result<Self> {
        ensure!(url.starts_with("https://"), "--api-server must be an https:// URL");
        let namespace = read(&account_dir.join("namespace"))
            .context("this command needs the service account of a Kubernetes pod")?;
        let tls = TlsClientConfig { ca: account_dir.join("ca.crt"), identity: None };
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .timeout_global(Some(REQUEST_TIMEOUT));
        Ok(Self {
            agent: tls.https_agent(config.build())?,
            url: url.trim_end_matches('/').to_owned(),
            namespace,
            token_file: account_dir.join("token"),
        })
    }

    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let text = self.send(Method::GET, path, JSON, String::new()).await?;
        serde_json::from_str(&text).context("the API server's response cannot be decoded")
    }

    /// Returns the body of a successful response.
    pub async fn send(&self, method: Method, path: &str, content_type: &str, body: String) -> Result<String> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header("authorization", format!("Bearer {}", read(&self.token_file)?))
            .header("content-type", content_type)
            .body(body)?;
        let agent = self.agent.clone();
        let call = move || {
            let mut response = agent.run(request)?;
            let status = response.status();
            let text = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_string()?;
            if !status.is_success() {
                let failure = serde_json::from_str::<Value>(&text).unwrap_or_default();
                let message = failure["message"].as_str().unwrap_or("the request failed").to_owned();
                return Err(Rejected { status, message }.into());
            }
            Ok(text)
        };
        tokio::task::spawn_blocking(call).await?
    }
}

fn read(file: &Path) -> Result<String> {
    let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    Ok(text.trim().to_owned())
}
