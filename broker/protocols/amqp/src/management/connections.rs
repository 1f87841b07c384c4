//! Lists and closes the connections of AMQP's clients on all brokers.

use magnetar_broker_core::clients::ConnectionView;
use magnetar_broker_queue::names;
use magnetar_common::topic_name::NamespaceName;
use serde_json::{Value, json};

use super::administration::missing;
use super::{Answer, Answered, Call};
use crate::AmqpProtocol;
use crate::exception::{Code, Exception};

impl Call {
    /// Returns the open connections that the caller may see, each with its virtual host.
    async fn connections(&self) -> Result<Vec<(ConnectionView, NamespaceName)>, Exception> {
        let all = self.amqp.service.clients.connections_for(&self.caller).await?;
        // RabbitMQ's answer has no way to say that it is incomplete.
        if let Some(broker) = all.unreachable.first() {
            return Err(Code::InternalError
                .because(format_args!("broker {broker} does not answer; retry the request")));
        }
        let mut connections = Vec::new();
        for connection in all.items.into_iter().filter(|connection| connection.protocol == AmqpProtocol::NAME)
        {
            if let Some(namespace) = connection.namespace.as_ref().and_then(|name| name.parse().ok()) {
                connections.push((connection, namespace));
            }
        }
        Ok(connections)
    }

    fn connection_view(&self, connection: &ConnectionView, namespace: &NamespaceName) -> Value {
        let (host, port) = connection.address.rsplit_once(':').unwrap_or_default();
        json!({
            "name": connection.id, "vhost": names::virtual_host_from(namespace, &self.home), "node": connection.broker,
            "user": connection.user.as_deref().unwrap_or("guest"), "state": "running", "type": "network",
            "protocol": "AMQP 0-9-1", "ssl": connection.is_encrypted, "connected_at": connection.connected_ms,
            "peer_host": host, "peer_port": port.parse::<u16>().unwrap_or(0),
            "user_provided_name": connection.client, "client_properties": { "connection_name": connection.client },
            "recv_oct": connection.bytes_in, "recv_oct_details": { "rate": connection.bytes_in_per_second },
            "send_oct": connection.bytes_out, "send_oct_details": { "rate": connection.bytes_out_per_second },
        })
    }

    pub(super) async fn list_connections(&self, host: Option<&str>) -> Answered {
        let mut only = None;
        if let Some(name) = host {
            only = Some(self.administered(name).await?.access.namespace);
        }
        let mut rows = self.rows(&[])?;
        for (connection, namespace) in self.connections().await? {
            if only.as_ref().is_none_or(|only| *only == namespace) {
                rows.push(self.connection_view(&connection, &namespace)).await?;
            }
        }
        rows.finish().await
    }

    pub(super) async fn show_connection(&self, name: &str) -> Answered {
        let connections = self.connections().await?;
        let found = connections.iter().find(|(connection, _)| connection.id == name);
        let (connection, namespace) = found.ok_or_else(|| missing("connection", name))?;
        Ok(Answer::Json(self.connection_view(connection, namespace)))
    }

    pub(super) async fn close_connection(&self, name: &str) -> Answered {
        self.amqp.service.clients.close_connection(&self.caller, name).await?;
        Ok(Answer::Done { is_created: false })
    }
}
