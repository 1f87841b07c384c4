//! Adds what only AMQP knows of a virtual host to the queue layer's access to it.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::access::Caller;
use magnetar_broker_queue::host::HostAccess;
use magnetar_common::topic_name::NamespaceName;

use crate::Amqp;
use crate::exception::{Code, Exception};

/// A caller's access to one virtual host. It dereferences to the layer's, which declares, binds and deletes.
#[derive(Clone)]
pub(crate) struct Host {
    pub(crate) amqp: Amqp,
    pub(crate) access: HostAccess,
}

impl Deref for Host {
    type Target = HostAccess;

    fn deref(&self) -> &HostAccess {
        &self.access
    }
}

impl Host {
    /// `connection` is the id by which exclusive queues know their connection. The management API has none.
    pub(crate) fn new(
        amqp: &Amqp,
        namespace: NamespaceName,
        caller: &Caller,
        peer: &str,
        connection: Option<u64>,
    ) -> Host {
        let access = HostAccess {
            layer: amqp.layer.clone(),
            namespace,
            caller: caller.clone(),
            peer: peer.to_owned(),
            connection,
            named_as: None,
        };
        Host { amqp: amqp.clone(), access }
    }

    /// Resolves once the virtual host's namespace no longer exists.
    pub(crate) async fn deleted(&self) {
        let service = &self.amqp.service;
        let changes = service.policies.changes();
        let mut count = changes.count();
        loop {
            changes.since(count).await;
            // A burst of changes causes one check.
            service.clock.sleep(Duration::from_secs(1)).await;
            count = changes.count();
            let read = async { Ok(service.store.namespace(&self.namespace).await?.map(drop)) };
            let live_hosts = self.amqp.state.live_hosts.lock().await;
            let found = service.reads.read_through(&live_hosts, &self.namespace, Duration::MAX, read);
            if matches!(Box::pin(found).await, Ok(None)) {
                return;
            }
        }
    }

    /// Counts a connection of this broker against the limit, until the result is dropped.
    pub(crate) fn count_connection(&self) -> Result<Arc<()>, Exception> {
        let max = self.limits()?.max_connections;
        let mut by_host = self.amqp.state.connections_by_host.lock();
        if by_host.len() == by_host.capacity() {
            by_host.retain(|_, count| count.strong_count() > 0);
        }
        let count = by_host.entry(self.namespace.clone()).or_default();
        if let Some(max) = max.filter(|max| count.strong_count() as u64 >= *max) {
            return Err(Code::NotAllowed.because(format_args!(
                "access to vhost '{}' refused: connection limit ({max}) is reached",
                self.name()
            )));
        }
        let counted = count.upgrade().unwrap_or_default();
        *count = Arc::downgrade(&counted);
        Ok(counted)
    }
}

/// Turns the error for something that does not exist into `None`.
pub(crate) fn if_found<T>(result: Result<T, impl Into<Exception>>) -> Result<Option<T>, Exception> {
    match result.map_err(Into::<Exception>::into) {
        Err(Exception { code: Code::NotFound, .. }) => Ok(None),
        other => other.map(Some),
    }
}
