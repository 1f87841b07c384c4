//! Keeps the bookie registered in the metadata store, as writable or read-only, while it serves requests.
//! When the engine starts to reject adds, the registration must change to read-only without a
//! delay. A registration never replaces that of a reachable copy of the bookie, and needs the bookie's own cookie.
//!
//! A copy that cannot reach its original takes it for crashed, and replaces its registration. The original has the newer
//! data, so it writes its registration again. The copy then sees that the session that it displaced is alive, and stops.

use std::time::Duration;

use magnetar_common::Environment;
use magnetar_common::bookie_check;
use magnetar_common::bookies::{SeenRegistration, ServiceInfo};
use magnetar_common::layout;
use magnetar_common::metadata::{Lease, MetadataError, SharedMetadata, Value, Watch};
use magnetar_proto_bookkeeper::BookieId;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use crate::cookie;
use crate::engine::Mode;
use crate::error::FatalError;
use crate::identity::InstanceId;
use crate::shards::Shards;

/// Delay before a failed registration is retried. The delay is short compared with the lease, and long enough
/// not to load the metadata store.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time that another process with the same id has to answer.
const TWIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of consecutive attempts to write a registration that changes concurrently.
const ATTEMPTS_MAX: usize = 8;

/// A handle to the task that keeps the bookie registered.
pub(crate) struct Registration {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

pub(crate) struct Announcement {
    pub(crate) metadata: SharedMetadata,
    pub(crate) env: Environment,
    pub(crate) shards: Shards,
    pub(crate) bookie: BookieId,
    pub(crate) instance: InstanceId,
    pub(crate) service: ServiceInfo,
    pub(crate) frame_bytes_max: usize,
    pub(crate) ttl: Duration,
    pub(crate) mode: watch::Receiver<Mode>,
    /// Whether the bookie restores a registration that was replaced or removed during its session.
    pub(crate) is_guarded: bool,
    /// The last registration of another session that this process has replaced.
    pub(crate) displaced: Option<Value>,
}

/// Whether the bookie has already been registered under a lease.
#[derive(Clone, Copy)]
enum Session {
    New,
    Established,
}

/// Watches on both registration keys of a bookie.
struct KeyWatches {
    writable: Watch,
    read_only: Watch,
}

impl KeyWatches {
    /// Resolves when a key may have changed, and never once the store is closed. Cancel-safe.
    async fn changed(&mut self) {
        tokio::select! {
            biased;
            Some(_) = self.writable.next() => {}
            Some(_) = self.read_only.next() => {}
            else => std::future::pending::<()>().await,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RegistrationError {
    #[error(
        "bookie {bookie} seems to be already running at {address}; a copy of its directories must not run beside it. If \
         this is that bookie at a new address, start it again when its old session has expired"
    )]
    Twin { bookie: BookieId, address: String },
    #[error(
        "the cluster no longer knows the data directories of bookie {0}, because the bookie was forgotten or replaced, or \
         the metadata store has lost its record"
    )]
    Forgotten(BookieId),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

/// Reads the bookie's registration. Fails if it names a running process that may be this bookie too, such as the original of
/// a cloned disk.
pub(crate) async fn check_has_no_twin(
    metadata: &SharedMetadata,
    env: &Environment,
    bookie: &BookieId,
    own_address: &str,
) -> Result<SeenRegistration, RegistrationError> {
    let seen = SeenRegistration::read(metadata, bookie).await?;
    let Some(address) = seen.address().filter(|address| address != own_address) else { return Ok(seen) };
    // The registration may be left over from a crash of this bookie at another address.
    let mut timeout = env.clock.sleep(TWIN_TIMEOUT);
    let connected = tokio::select! {
        biased;
        connected = env.network.connect(&address) => connected.ok(),
        () = &mut timeout => None,
    };
    let Some(mut stream) = connected else { return Ok(seen) };
    // A bookie that requires TLS closes the connection, and one that is suspended does not answer.
    let is_running = tokio::select! {
        biased;
        may_be = bookie_check::may_be(&mut stream, bookie) => may_be.unwrap_or(true),
        () = timeout => true,
    };
    if is_running { Err(RegistrationError::Twin { bookie: bookie.clone(), address }) } else { Ok(seen) }
}

impl Announcement {
    /// Registers the bookie under `lease`, as writable or read-only according to its current mode.
    async fn announce(&mut self, lease: &Lease, session: Session) -> Result<(), RegistrationError> {
        let address = self.service.address();
        for _ in 0..ATTEMPTS_MAX {
            let seen = match session {
                Session::New => check_has_no_twin(&self.metadata, &self.env, &self.bookie, &address).await?,
                Session::Established => SeenRegistration::read(&self.metadata, &self.bookie).await?,
            };
            let foreign = seen.record().filter(|record| record.lease != Some(lease.id())).cloned();
            // An equal or older version comes from a restored metadata store, and not from a running process.
            if let (Some(now), Some(displaced)) = (&foreign, &self.displaced)
                && now.lease == displaced.lease
                && now.version > displaced.version
            {
                let address = seen.address().unwrap_or_default();
                return Err(RegistrationError::Twin { bookie: self.bookie.clone(), address });
            }
            let known = cookie::known_instance(&self.metadata, &self.bookie).await?;
            if known != Some(self.instance.to_string()) {
                return Err(RegistrationError::Forgotten(self.bookie.clone()));
            }
            let is_read_only = self.mode.borrow_and_update().is_read_only();
            if seen
                .replace(&self.metadata, &self.service, self.frame_bytes_max, is_read_only, lease.id())
                .await?
            {
                if foreign.is_some() {
                    self.displaced = foreign;
                }
                return Ok(());
            }
        }
        Err(MetadataError::Conflict { key: layout::bookie(&self.bookie) }.into())
    }

    /// Acquires a new lease and registers the bookie under it.
    async fn register(&mut self) -> Result<Lease, RegistrationError> {
        let lease = self.metadata.grant_lease(self.ttl).await?;
        self.announce(&lease, Session::New).await?;
        Ok(lease)
    }

    /// Registers the bookie, and spawns a task that registers it again whenever its mode changes, or its lease
    /// or its registration is lost.
    pub(crate) async fn start(mut self) -> Result<Registration, RegistrationError> {
        let lease = self.register().await?;
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(self.keep_registered(lease, stopped));
        Ok(Registration { stop, task })
    }

    /// Resolves once the bookie is not registered under `lease`, and never without watches. Cancel-safe.
    async fn taken(&self, lease: &Lease, watches: Option<&mut KeyWatches>) {
        let Some(watches) = watches else { return std::future::pending().await };
        loop {
            let Ok(seen) = SeenRegistration::read(&self.metadata, &self.bookie).await else {
                self.env.clock.sleep(RETRY_DELAY).await;
                continue;
            };
            if seen.record().and_then(|record| record.lease) != Some(lease.id()) {
                tracing::warn!(
                    bookie = %self.bookie,
                    registered_address = ?seen.address(),
                    "the bookie's registration was removed, or replaced by another process; trying to restore it"
                );
                return;
            }
            watches.changed().await;
        }
    }

    /// Stops the bookie, because readers would not find the entries that it accepts.
    fn give_way(&self, refusal: RegistrationError) {
        let error = FatalError::Unregistered(refusal.to_string());
        for shard in self.shards.all() {
            shard.fail(error.clone());
        }
    }

    async fn keep_registered(mut self, mut lease: Lease, mut stopped: oneshot::Receiver<()>) {
        let mut watches = self.is_guarded.then(|| KeyWatches {
            writable: self.metadata.watch(&layout::bookie(&self.bookie)),
            read_only: self.metadata.watch(&layout::bookie_read_only(&self.bookie)),
        });
        loop {
            let mut mode = self.mode.clone();
            let has_lease = tokio::select! {
                biased;
                _ = &mut stopped => {
                    lease.revoke().await;
                    return;
                }
                () = lease.lost() => false,
                Ok(()) = mode.changed() => true,
                () = self.taken(&lease, watches.as_mut()) => true,
            };
            if has_lease {
                match self.announce(&lease, Session::Established).await {
                    Ok(()) => {
                        let mode = *self.mode.borrow();
                        tracing::info!(bookie = %self.bookie, %mode, "updated the bookie registration");
                        continue;
                    }
                    // The write may or may not have been applied. A new lease overwrites it in either case.
                    Err(RegistrationError::Metadata(error)) => tracing::warn!(
                        bookie = %self.bookie,
                        %error,
                        "could not update the bookie's registration; registering under a new lease"
                    ),
                    Err(refusal) => return self.give_way(refusal),
                }
            }
            tracing::warn!(
                bookie = %self.bookie,
                "the bookie's registration is lost or out of date; registering again"
            );
            lease = loop {
                match self.register().await {
                    Ok(lease) => break lease,
                    Err(RegistrationError::Metadata(error)) => {
                        tracing::warn!(
                            bookie = %self.bookie,
                            %error,
                            "could not register the bookie in the metadata store; retrying"
                        )
                    }
                    Err(refusal) => return self.give_way(refusal),
                }
                tokio::select! {
                    _ = &mut stopped => return,
                    () = self.env.clock.sleep(RETRY_DELAY) => {}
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
