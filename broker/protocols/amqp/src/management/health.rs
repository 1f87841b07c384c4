//! Answers RabbitMQ's health checks, which load balancers and probes call, with the nearest facts about this broker.

use std::time::Duration;

use magnetar_broker_cluster::fitness::Stance;
use magnetar_broker_core::service::protocol::{Port, Transport};
use magnetar_common::bookies::Bookies;
use serde_json::json;

use super::{Answer, Answered, Call};

const METADATA_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Check<'a> {
    /// The broker has read its queues and exchanges.
    Started,
    /// Enough bookies accept writes.
    Storage,
    /// The broker listens on the port with this number.
    Port(&'a str),
    /// The broker listens for each protocol in this comma-separated list.
    Protocols(&'a str),
    /// No quorum depends on the broker.
    Quorum,
}

impl Call {
    pub(super) async fn check_health(&self, check: Check<'_>) -> Answered {
        let aside = self.amqp.service.reason_to_step_aside(&[Stance::Relaying, Stance::Closed]);
        if let Some(reason) = aside.filter(|_| check != Check::Quorum) {
            return Ok(Answer::Unhealthy(reason));
        }
        let outcome = match check {
            Check::Started if self.amqp.layer.started().is_triggered() => Ok(()),
            Check::Started => Err("the broker has not read its queues and exchanges yet".to_owned()),
            Check::Storage => self.check_storage().await,
            Check::Port(number) if self.is_http_port(number) => Ok(()),
            Check::Port(number) => self.check_listener(number, |port| number.parse() == Ok(port.number)),
            Check::Protocols(names) => self.check_protocols(names),
            // A broker holds no replica.
            Check::Quorum => Ok(()),
        };
        Ok(match outcome {
            Ok(()) => Answer::Json(json!({ "status": "ok" })),
            Err(reason) => Answer::Unhealthy(reason),
        })
    }

    pub(super) async fn check_aliveness(&self, host: &str) -> Answered {
        self.host(host).await?;
        self.check_health(Check::Started).await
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
