//! Creates, finds and deletes single bindings, which a path identifies by their `properties_key`.

use std::sync::Arc;

use magnetar_broker_metadata::definitions::Described;
use magnetar_broker_queue::names;
use magnetar_broker_queue::topology::{Arguments, Binding, BindingRecord, Destination};
use magnetar_common::topic_name::{decode, encode};

use super::{Answer, Answered, Call, objects, views};
use crate::exception::Exception;
use crate::host::Host;

/// Number of bindings that are compared with a name before other tasks may run.
const BINDINGS_PER_TURN: usize = 1_024;
/// The `properties_key` of a binding without a key and arguments. It also separates a key from the arguments' checksum.
const TILDE: &str = "~";

/// Returns the name by which a path identifies one of the bindings between a source and a destination.
pub(super) fn properties_key(key: &str, arguments: &Arguments) -> String {
    if key.is_empty() && arguments.is_empty() {
        return TILDE.into();
    }
    escaped(key) + &checksum_suffix(arguments)
}

fn escaped(text: &str) -> String {
    encode(text).replace('*', "%2A")
}

fn checksum_suffix(arguments: &Arguments) -> String {
    if arguments.is_empty() {
        return String::new();
    }
    let json = serde_json::to_vec(arguments).expect("the arguments have only string keys");
    format!("{TILDE}{:08x}", magnetar_proto_base::checksum::crc32c(&json))
}

/// Returns whether a name is the `properties_key` of a binding with other escapes or none. Ansible puts the name into a
/// path as it is, so the path's own decoding removes the escapes.
fn is_other_spelling(name: &str, binding: &Binding) -> bool {
    let Some(key) = name.strip_suffix(&checksum_suffix(&binding.arguments)) else { return false };
    name != TILDE && (key == binding.key || decode(key).is_some_and(|key| key == binding.key))
}

impl Call {
    pub(super) async fn create_binding(
        &self,
        host: &str,
        source: &str,
        destination: &Destination,
    ) -> Answered {
        let host = self.host(host).await?;
        let described: Described = self.json()?;
        let key = properties_key(&described.routing_key, &described.arguments);
        objects::bind(&host, source, destination, described).await?;
        // Terraform's provider learns the binding's name only from this address, which is relative to the request's.
        let parts = [destination.kind_and_name().1, &key].map(|part| escaped(part).replace("%7E", TILDE));
        Ok(Answer::CreatedAt(parts.join("/")))
    }

    pub(super) async fn show_binding(
        &self,
        host: &str,
        source: &str,
        destination: &Destination,
        name: &str,
    ) -> Answered {
        let host = self.listable_host(host).await?;
        let record = self.find_binding(&host, source, destination, name).await?;
        let Binding { key, arguments, .. } = &record.binding;
        Ok(Answer::Json(views::binding(&host, source, key, destination, arguments)))
    }

    pub(super) async fn delete_binding(
        &self,
        host: &str,
        source: &str,
        destination: &Destination,
        name: &str,
    ) -> Answered {
        let host = self.listable_host(host).await?;
        let record = self.find_binding(&host, source, destination, name).await?;
        host.unbind(source, destination, &record.binding.key, &record.binding.arguments).await?;
        Ok(Answer::Done { is_created: false })
    }

    /// Returns the binding with this `properties_key`, or else one for which the name is another spelling of it.
    async fn find_binding(
        &self,
        host: &Host,
        source: &str,
        destination: &Destination,
        name: &str,
    ) -> Result<Arc<BindingRecord>, Exception> {
        let exchange = host.exchange(source).await?;
        let topology = self.amqp.layer.topology();
        let bindings = topology.read(&host.namespace, |found| found.bindings_from(&exchange));
        let account = self.amqp.account_of(&host.namespace);
        let mut similar = None;
        for some in bindings.chunks(BINDINGS_PER_TURN) {
            for record in some {
                if record.destination != *destination || !topology.is_in_force(&host.namespace, record) {
                    continue;
                }
                if properties_key(&record.binding.key, &record.binding.arguments) == name {
                    return Ok(Arc::clone(record));
                }
                if similar.is_none() && is_other_spelling(name, &record.binding) {
                    similar = Some(Arc::clone(record));
                }
            }
            account.next_turn().await;
        }
        similar.ok_or_else(|| names::not_found("binding", name, &host.namespace).into())
    }
}
