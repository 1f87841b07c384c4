//! Answers RabbitMQ's health checks, which load balancers and probes call, with the nearest facts about this broker.

use std::time::Duration;

use magnetar_broker_cluster::fitness::Stance;
use magnetar_broker_core::service::protocol::{Port, Transport};
use magnetar_common::bookies::Bookies;
use serde_json::json;

use super::{Answer, Call};

const METADATA_TIMEOUT: Duration = Duration::from_secs(2);

impl Call {
    /// Runs the check whose path follows `health/checks/`.
    pub(super) async fn check_health(&self, check: &[&str]) -> Answer {
        let aside = self.amqp.service.reason_to_step_aside(&[Stance::Relaying, Stance::Closed]);
        if let Some(reason) = aside.filter(|_| check != ["node-is-quorum-critical"]) {
            return Answer::Unhealthy(reason);
        }
        let outcome = match *check {
            ["alarms" | "local-alarms"] => self.check_storage().await,
            ["port-listener", number] if self.is_http_port(number) => Ok(()),
            ["port-listener", number] => {
                self.check_listener(number, |port| number.parse() == Ok(port.number))
            }
            ["protocol-listener", names] => self.check_protocols(names),
            // A broker holds no replica, so no quorum depends on it.
            ["node-is-quorum-critical"] => Ok(()),
            _ if self.amqp.state.layer.started.is_triggered() => Ok(()),
            _ => Err("the broker has not read its queues and exchanges yet".to_owned()),
        };
        match outcome {
            Ok(()) => Answer::Json(json!({ "status": "ok" })),
            Err(reason) => Answer::Unhealthy(reason),
        }
    }

    /// Checks that enough bookies take writes. RabbitMQ has an alarm while a full disk blocks its publishers.
    async fn check_storage(&self) -> Result<(), String> {
        let service = &self.amqp.service;
        let Some(Ok(bookies)) = self.amqp.within(METADATA_TIMEOUT, Bookies::read(&service.metadata)).await
        else {
            return Err(
                "the state of the bookies is unknown, because the metadata store does not respond".into()
            );
        };
        let writable = bookies.writable().count();
        let needed = service.config.ensemble as usize;
        if service.ledgers.is_some() && writable < needed {
            return Err(format!("a queue needs {needed} writable bookies, and there are {writable}"));
        }
        Ok(())
    }

    fn is_http_port(&self, number: &str) -> bool {
        let own = &self.amqp.service.advertised;
        own.http_url_tls.iter().chain([&own.http_url]).any(|url| url.ends_with(&format!(":{number}")))
    }

    fn check_protocols(&self, names: &str) -> Result<(), String> {
        for name in names.split(',') {
            match name.to_ascii_lowercase().as_str() {
                "amqp" | "amqp091" | "amqp0-9-1" => {
                    self.check_listener(name, |port| port.transport == Transport::Plain)?
                }
                "amqps" | "amqp/ssl" => self.check_listener(name, |port| port.transport == Transport::Tls)?,
                "http" => {}
                _ => return Err(format!("this broker has no listener for {name:?}")),
            }
        }
        Ok(())
    }

    fn check_listener(&self, name: &str, is_wanted: impl Fn(&Port) -> bool) -> Result<(), String> {
        if self.amqp.state.ports.get().into_iter().flatten().any(is_wanted) {
            return Ok(());
        }
        Err(format!("this broker has no AMQP listener for {name:?}"))
    }
}
