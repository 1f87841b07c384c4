//! Declares the flags for a server's logs, metrics and traces.

use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_common::telemetry;

use crate::traces::Endpoint;

/// The `--log-format` flag.
#[derive(Debug, clap::Args)]
#[group(id = "log")]
pub(super) struct Log {
    /// Format of the log on standard error; json writes one object on each line
    #[arg(long, value_enum, default_value_t = Format::Text, value_name = "FORMAT")]
    log_format: Format,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Format {
    Text,
    Json,
}

impl Log {
    pub(super) fn start(&self) {
        match self.log_format {
            Format::Text => telemetry::init(),
            Format::Json => telemetry::init_json(),
        }
    }
}

/// The `--metrics-objects-max` flag.
#[derive(Debug, clap::Args)]
#[group(id = "metrics-limit")]
pub(super) struct Metrics {
    /// Maximum number of topics, and of each other kind of object, that a scrape of /metrics/ names; beyond it, the busiest
    /// are named and the other topics are summed
    #[arg(long, default_value_t = BrokerConfig::default().metrics_objects_max, value_name = "COUNT")]
    pub(super) metrics_objects_max: usize,
}

/// The `--otlp-endpoint` flag.
#[derive(Debug, clap::Args)]
#[group(id = "traces")]
pub(super) struct Traces {
    /// URL of an OpenTelemetry collector's OTLP/HTTP port, such as http://collector:4318; the broker then continues
    /// the trace of each message that has a sampled traceparent [default: no traces]
    #[arg(long, value_name = "URL")]
    pub(super) otlp_endpoint: Option<Endpoint>,
}
