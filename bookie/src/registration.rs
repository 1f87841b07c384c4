//! Keeps the bookie registered in the metadata store, as writable or read-only, while it serves requests.
//! When the engine starts to reject adds, the registration must change to read-only within the time of one
//! metadata write.

use std::time::Duration;

use magnetar_common::Environment;
use magnetar_common::bookie_check;
use magnetar_common::bookies::{self, Bookies, ServiceInfo};
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{Lease, MetadataError, SharedMetadata};
use magnetar_proto_bookkeeper::BookieId;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use crate::engine::Mode;

/// Delay before a failed registration is retried. The delay is short compared with the lease, and long enough
/// not to load the metadata store.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time that another process with the same id has to answer.
const TWIN_TIMEOUT: Duration = Duration::from_secs(3);

/// A handle to the task that keeps the bookie registered.
pub(crate) struct Registration {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

pub(crate) struct Announcement {
    pub(crate) metadata: SharedMetadata,
    pub(crate) clock: SharedClock,
    pub(crate) bookie: BookieId,
    pub(crate) service: ServiceInfo,
    pub(crate) ttl: Duration,
    pub(crate) mode: watch::Receiver<Mode>,
}

/// Returns the address of a running process that may be this bookie too, such as the original of a cloned disk.
pub(crate) async fn running_twin(
    metadata: &SharedMetadata,
    env: &Environment,
    bookie: &BookieId,
    own_address: &str,
) -> Result<Option<String>, MetadataError> {
    let registered = Bookies::read(metadata).await?.info(bookie).map(ServiceInfo::address);
    let Some(address) = registered.filter(|address| address != own_address) else { return Ok(None) };
    // The registration may be left over from a crash of this bookie at another address.
    let mut timeout = env.clock.sleep(TWIN_TIMEOUT);
    let connected = tokio::select! {
        biased;
        connected = env.network.connect(&address) => connected.ok(),
        () = &mut timeout => None,
    };
    let Some(mut stream) = connected else { return Ok(None) };
    // A bookie that requires TLS closes the connection, and one that is suspended does not answer.
    let is_running = tokio::select! {
        biased;
        may_be = bookie_check::may_be(&mut stream, bookie) => may_be.unwrap_or(true),
        () = timeout => true,
    };
    Ok(is_running.then_some(address))
}

impl Announcement {
    /// Registers the bookie under `lease`, as writable or read-only according to its current mode.
    async fn announce(&mut self, lease: &Lease) -> Result<(), MetadataError> {
        let read_only = self.mode.borrow_and_update().is_read_only();
        let metadata = &self.metadata;
        let bookie = &self.bookie;
        let service = &self.service;
        if read_only {
            bookies::register_read_only(metadata, bookie, service, lease.id()).await
        } else {
            bookies::register(metadata, bookie, service, lease.id()).await
        }
    }

    /// Acquires a new lease and registers the bookie under it.
    async fn register(&mut self) -> Result<Lease, MetadataError> {
        let lease = self.metadata.grant_lease(self.ttl).await?;
        self.announce(&lease).await?;
        Ok(lease)
    }

    /// Registers the bookie, and spawns a task that registers it again whenever its mode changes or its lease
    /// is lost.
    pub(crate) async fn start(mut self) -> Result<Registration, MetadataError> {
        let lease = self.register().await?;
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(self.keep_registered(lease, stopped));
        Ok(Registration { stop, task })
    }

    /// Announces a new mode. Returns false if the write may or may not have been applied. Registering under a new
    /// lease overwrites it in either case.
    async fn announce_change(&mut self, lease: &Lease) -> bool {
        if let Err(error) = self.announce(lease).await {
            tracing::warn!(
                bookie = %self.bookie,
                %error,
                "could not update the bookie's registration with its new mode; registering under a new lease"
            );
            return false;
        }
        let mode = *self.mode.borrow();
        tracing::info!(bookie = %self.bookie, %mode, "updated the bookie registration");
        true
    }

    async fn keep_registered(mut self, mut lease: Lease, mut stopped: oneshot::Receiver<()>) {
        loop {
            let mut mode = self.mode.clone();
            tokio::select! {
                _ = &mut stopped => {
                    lease.revoke().await;
                    return;
                }
                Ok(()) = mode.changed() => {
                    if self.announce_change(&lease).await {
                        continue;
                    }
                }
                () = lease.lost() => {}
            }
            tracing::warn!(
                bookie = %self.bookie,
                "the bookie's registration is lost or out of date; registering again"
            );
            lease = loop {
                match self.register().await {
                    Ok(lease) => break lease,
                    Err(error) => {
                        tracing::warn!(
                            bookie = %self.bookie,
                            %error,
                            "could not register the bookie in the metadata store; retrying"
                        )
                    }
                }
                tokio::select! {
                    _ = &mut stopped => return,
                    () = self.clock.sleep(RETRY_DELAY) => {}
                }
            };
        }
    }
}

impl Registration {
    /// Unregisters the bookie. Returns when the lease has been revoked or the request to the metadata store
    /// has failed.
    pub(crate) async fn stop(self) {
        // The send fails only if the task has already ended.
        let _ = self.stop.send(());
        let _ = self.task.await;
    }
}
