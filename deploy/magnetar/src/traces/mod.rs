//! Exports the traces of messages to an OpenTelemetry collector, over OTLP/HTTP.
//!
//! The broker and the standalone start it. It runs on a thread of its own, and drops what it cannot send, so that a
//! slow collector never delays a message.

mod otlp;
mod spans;

use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use magnetar_broker_server::Broker;
use magnetar_broker_topic::meters::{Meters, Traced};
use magnetar_common::Environment;
use magnetar_common::net::tls::{TlsClientConfig, system_authorities};
use prost::Message;
use tokio::sync::mpsc;
use ureq::http::Uri;

use self::otlp::{
    ExportTraceServiceRequest, InstrumentationScope, Resource, ResourceSpans, ScopeSpans, Span,
};
use self::spans::attribute;

/// Time for which spans are collected before they are sent together.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of spans in one request, which keeps it below a collector's usual limit of 4 MiB.
const BATCH_SPANS_MAX: usize = 1_024;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The URL to which spans are posted, and the HTTP client for it.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    url: String,
    agent: ureq::Agent,
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let url = text.parse::<Uri>().ok().filter(|url| url.host().is_some_and(|host| !host.is_empty()));
        let agent =
            ureq::Agent::config_builder().max_redirects(0).proxy(None).timeout_global(Some(REQUEST_TIMEOUT));
        let agent = match url.as_ref().and_then(Uri::scheme_str) {
            Some("http") => agent.build().into(),
            Some("https") => {
                let ca = system_authorities().ok_or("no CA certificates were found; set SSL_CERT_FILE")?;
                TlsClientConfig { ca, identity: None }
                    .https_agent(agent.build())
                    .map_err(|error| error.to_string())?
            }
            _ => return Err("must be an http:// or https:// URL, such as http://collector:4318".into()),
        };
        let has_path = url.is_some_and(|url| url.path() != "/" || url.query().is_some());
        let url =
            if has_path { text.to_owned() } else { format!("{}/v1/traces", text.trim_end_matches('/')) };
        Ok(Endpoint { url, agent })
    }
}

struct Exporter {
    endpoint: Endpoint,
    resource: Resource,
    meters: Arc<Meters>,
    env: Environment,
    is_failing: bool,
}

/// Turns the broker's tracing on.
pub(crate) fn export(broker: &Broker, endpoint: Endpoint) {
    let service = broker.service();
    let Some(steps) = service.meters.start_tracing() else { return };
    let attributes = vec![
        attribute("service.name", "magnetar"),
        attribute("service.namespace", &service.config.cluster),
        attribute("service.instance.id", service.advertised.http_url.trim_start_matches("http://")),
    ];
    let exporter = Exporter {
        endpoint,
        resource: Resource { attributes },
        meters: Arc::clone(&service.meters),
        env: service.environment.clone(),
        is_failing: false,
    };
    let runtime = tokio::runtime::Handle::current();
    tokio::task::spawn_blocking(move || exporter.run(steps, &runtime));
}

impl Exporter {
    fn run(mut self, mut steps: mpsc::UnboundedReceiver<Traced>, runtime: &tokio::runtime::Handle) {
        let clock = Arc::clone(&self.env.clock);
        while let Some(first) = steps.blocking_recv() {
            runtime.block_on(async { clock.sleep(BATCH_DELAY).await });
            let clock_offset = Duration::from_millis(clock.unix_ms()).saturating_sub(clock.now());
            let mut batch = Vec::new();
            for step in [first].into_iter().chain(std::iter::from_fn(|| steps.try_recv().ok())) {
                for span in spans::of(&step, clock_offset, &*self.env.random) {
                    batch.push(span);
                    if batch.len() == BATCH_SPANS_MAX {
                        self.send(std::mem::take(&mut batch));
                    }
                }
            }
            if !batch.is_empty() {
                self.send(batch);
            }
        }
    }

    fn send(&mut self, spans: Vec<Span>) {
        let count = spans.len() as u64;
        let scope = InstrumentationScope { name: "magnetar".into() };
        let scope_spans = vec![ScopeSpans { scope, spans }];
        let resource_spans = vec![ResourceSpans { resource: self.resource.clone(), scope_spans }];
        let body = ExportTraceServiceRequest { resource_spans }.encode_to_vec();
        let request = self.endpoint.agent.post(&self.endpoint.url).content_type("application/x-protobuf");
        let result = request.send(&body[..]).and_then(|response| response.into_body().read_to_vec());
        if let Err(error) = &result {
            self.meters.dropped_traces.fetch_add(count, Ordering::Relaxed);
            if !self.is_failing {
                tracing::warn!(%error, "could not send traces to --otlp-endpoint; they are dropped until the collector responds");
            }
        }
        self.is_failing = result.is_err();
    }
}
