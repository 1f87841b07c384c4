//! Starts and stops a bookie. The components start in an order that registers the bookie only once it can
//! serve requests, and stop in the reverse order.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use magnetar_common::Environment;
use magnetar_common::bookies::ServiceInfo;
use magnetar_common::clock::SharedClock;
use magnetar_common::identity::{Authenticator, ConfigError};
use magnetar_common::local_damage::LocalDamage;
use magnetar_common::metadata::{MetadataError, SharedMetadata};
use magnetar_common::net::tls::{TlsError, TlsServer};
use magnetar_common::net::{BindError, Listener};
use magnetar_common::open_files::Peers;
use magnetar_common::restore_mode::ListLedgers;
use magnetar_common::runtime::spawn_blocking;
use magnetar_common::storage::{SparingStorage, Storage};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::config::Config;
use crate::control::{BookieInfo, Control, GrpcPort, Guard, HttpPort, Phase, Port, ReadOnlySwitch};
use crate::cookie;
use crate::engine::background::Background;
use crate::engine::compaction::{self, Compactor};
use crate::engine::gc;
use crate::engine::scrub::Scrubber;
use crate::engine::sharing::share_tails_when_allowed;
use crate::engine::{Capacity, Disk, Engine, Limits, Mode, ReadOnlyReason};
use crate::error::{FatalError, OpenError};
use crate::identity::{Identity, IdentityError, Locks};
use crate::journal::{Complete, DeviceOptions};
use crate::metrics::Metrics;
use crate::registration::{self, Announcement, Registration, RegistrationError};
use crate::restore_check::{Raise, RestoreCheck};
use crate::server::{self, Durable, Server, complete};
use crate::shards::layout::{self, SHARDS_MAX};
use crate::shards::{Shard, ShardDamage, Shards};

/// Divisors of the journal disk's size. One segment uses at most 1/64 of the disk, and the journal between
/// two checkpoints at most 1/16. The default sizes fit on disks of 4 GiB or more.
const SEGMENT_DISK_DIVISOR: u64 = 64;
const JOURNAL_DISK_DIVISOR: u64 = 16;

/// Lower bound when the segment size and the journal limit are reduced for a small disk. This is roughly the
/// maximum frame size.
const SEGMENT_BYTES_MIN: u64 = 4 << 20;

/// Maximum number of damaged entries that the bookie lists at once.
pub(crate) const LISTED_DAMAGED_ENTRIES_MAX: usize = 10_000;

/// Interval between two checks of the entry logs' files.
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The reason why a bookie failed to start. Each message states the cause in one line.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("invalid bookie configuration: {0}")]
    Config(String),
    #[error("{0}")]
    Identity(#[from] IdentityError),
    /// The stored state is damaged, has a newer format version, or cannot be read.
    #[error("cannot open the bookie's data: {0}")]
    Open(#[from] OpenError),
    #[error("{0}")]
    Tls(#[from] TlsError),
    /// A key file or password file for authentication cannot be loaded.
    #[error(transparent)]
    Auth(#[from] ConfigError),
    #[error("{0}")]
    Bind(#[from] BindError),
    #[error("cannot reach the metadata store: {0}")]
    Metadata(#[from] MetadataError),
    /// A bookie with this id is running, or the cluster has forgotten it.
    #[error("{0}")]
    IdRejected(String),
    /// The async runtime shut down during startup.
    #[error("bookie startup was interrupted because the process is shutting down")]
    Interrupted,
}

impl From<RegistrationError> for StartError {
    fn from(error: RegistrationError) -> Self {
        match error {
            RegistrationError::Twin { .. } | RegistrationError::Forgotten(_) => {
                StartError::IdRejected(error.to_string())
            }
            RegistrationError::Metadata(error) => StartError::Metadata(error),
        }
    }
}

/// Opens the storage engine, with or without its threads.
type OpenEngine =
    fn(Disk, Limits, Arc<Metrics>, Complete<Durable>) -> Result<Arc<Engine<Durable>>, OpenError>;

/// A running bookie. Dropping this value without calling [`Bookie::shutdown`] is equivalent to a crash: no
/// acknowledged entry is lost, but the next start replays the journal.
pub struct Bookie {
    id: BookieId,
    local_addr: SocketAddr,
    http_addr: Option<SocketAddr>,
    grpc_addr: Option<SocketAddr>,
    pub(crate) shards: Shards,
    control: Arc<Control>,
    checks: gc::Checks,
    components: Option<Components>,
}

/// The running components that a shutdown must stop.
struct Components {
    server: Server,
    registration: Registration,
    background: Background,
    ports: Vec<Port>,
    disks: Vec<JoinHandle<()>>,
    /// The directory locks, held until shutdown completes so that no other process can use the directories.
    _locks: Vec<Locks>,
}

impl Bookie {
    /// Opens the data directories, replays the journal, starts accepting connections and registers the
    /// bookie, in that order. The bookie is serving requests when this returns.
    ///
    /// Must be called inside a tokio runtime. Not cancel-safe: a cancelled start leaves its components
    /// running until the process exits.
    ///
    /// The caller must pass [`damage`](Self::damage) to re-replication. A known bookie starts with empty directories only
    /// after an operator has readmitted it. After the loss of a disk or of journal records, it fences its ledgers and
    /// stays writable for new ones.
    #[magnetar_common::boxed]
    pub async fn start(
        config: Config,
        metadata: SharedMetadata,
        env: Environment,
    ) -> Result<Bookie, StartError> {
        Self::start_with(config, metadata, env, Engine::open).await
    }

    /// Starts a bookie whose storage engines are opened by `open_engine`.
    pub(crate) async fn start_with(
        config: Config,
        metadata: SharedMetadata,
        env: Environment,
        open_engine: OpenEngine,
    ) -> Result<Bookie, StartError> {
        config.check().map_err(|error| StartError::Config(error.to_string()))?;
        let journal_dirs = config.journal_dirs();
        check_journal_dirs(&journal_dirs, &config.ledger_dirs)?;
        let authenticator = config.auth.clone().map(|auth| Authenticator::load(auth, env.clock.clone()));
        let authenticator = authenticator.transpose()?.map(Arc::new);
        let tls = tls(&config, authenticator.clone())?;
        let http_guard = Guard::new(&config, authenticator.clone(), None)?;
        let grpc_guard = Guard::new(&config, authenticator, Some(b"h2"))?;
        let storage: Arc<dyn Storage> = Arc::new(SparingStorage::new(env.storage.clone()));
        // Bind first, because the bound address may become the bookie id. Connections are not accepted until
        // the storage engine is open.
        let listener = env.network.bind(config.bind).await?;
        let local_addr = listener.local_addr();
        let http = bind(&env, config.http).await?;
        let grpc = bind(&env, config.grpc).await?;
        let (host, port) = advertised(&config, local_addr)?;
        let claim = cookie::IdentityClaim {
            storage: storage.clone(),
            journal_dirs: journal_dirs.clone(),
            ledger_dirs: config.ledger_dirs.clone(),
            metadata: metadata.clone(),
            env: env.clone(),
        };
        let address = format!("{host}:{port}");
        let cookie::Established { identity, locks, last_seen } =
            claim.establish(config.bookie_id.clone(), &address).await?;

        // The registration checks this again. A copy must not get as far as to report its missing entries.
        registration::check_has_no_twin(&metadata, &env, &identity.bookie, &address).await?;

        // A restore must be on record before this bookie tells a recovery that it has no entries of a ledger.
        let restore_check = RestoreCheck::new(
            storage.clone(),
            config.journal_dir.clone(),
            metadata.clone(),
            env.clock.clone(),
            identity.clone(),
            last_seen,
        );
        restore_check.check(Raise::Always).await?;

        let mut disks = Vec::new();
        for dirs in layout::shard_dirs(&journal_dirs, &config.ledger_dirs) {
            let instance = dirs.convert(&identity).instance;
            let journal_dir = dirs.journal_dir;
            let ledger_dirs = dirs.ledger_dirs;
            disks.push(Disk { storage: storage.clone(), journal_dir, ledger_dirs, instance });
        }
        let switch = Arc::new(ReadOnlySwitch::new(storage, config.journal_dir.clone()));
        let shards = open_shards(disks, &config, &env, &switch, open_engine).await?;
        if shards.all().iter().any(|shard| shard.is_incomplete()) {
            limit_loss(&shards, &metadata, &env, &identity.bookie).await.inspect_err(|_| shards.abandon())?;
        }

        let info = BookieInfo {
            bookie: identity.bookie.clone(),
            instance: identity.instance,
            address,
            journal_dir: config.journal_dir.clone(),
        };
        let control = Control::new(shards.clone(), env.clock.clone(), info, switch);
        let http = http.map(|http| HttpPort::start(control.clone(), http, http_guard));
        let grpc = grpc.map(|grpc| GrpcPort::start(control.clone(), grpc, grpc_guard));
        let http_addr = http.as_ref().map(Port::local_addr);
        let grpc_addr = grpc.as_ref().map(Port::local_addr);
        let ports = http.into_iter().chain(grpc).collect();
        let server = Server::start(
            identity.bookie.clone(),
            metadata.clone(),
            shards.clone(),
            wire_limits(&config),
            tls,
            listener,
            env.clock.clone(),
        );
        let announcement = Announcement {
            metadata: metadata.clone(),
            env: env.clone(),
            shards: shards.clone(),
            bookie: identity.bookie.clone(),
            instance: identity.instance,
            service: ServiceInfo {
                host,
                port,
                tls: config.tls.is_some(),
                rack: config.rack.clone(),
                pool: config.pool.clone(),
            },
            frame_bytes_max: config.accepted_frame_bytes(),
            ttl: config.lease_ttl,
            mode: shards.watch_mode(),
            is_guarded: config.restores_registration,
            displaced: None,
        };
        let registration = match announcement.start().await {
            Ok(registration) => registration,
            Err(error) => {
                server.close().await;
                shards.abandon();
                return Err(error.into());
            }
        };
        control.advance_phase(Phase::Serving);
        let checks = gc::Checks { restore: restore_check, surplus: gc::SurplusCheck::default() };
        let background = start_background(&config, &shards, &metadata, &env, &identity, &control, &checks);
        let count = shards.all().len();
        let watch =
            |shard: &Shard| watch_disks(shard.clone(), count, env.clock.clone(), config.space_interval);
        let disks = shards.all().iter().map(|shard| tokio::spawn(watch(shard))).collect();
        tracing::info!(
            bookie = %identity.bookie,
            address = %local_addr,
            instance = %identity.instance,
            "bookie is serving requests"
        );
        let components = Some(Components { server, registration, background, disks, ports, _locks: locks });
        Ok(Bookie {
            id: identity.bookie,
            local_addr,
            http_addr,
            grpc_addr,
            shards,
            control,
            checks,
            components,
        })
    }

    /// Returns the bookie id, which identifies this bookie in ledger metadata.
    pub fn id(&self) -> &BookieId {
        &self.id
    }

    /// Returns the address on which the bookie serves the BookKeeper protocol.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns the address of the HTTP port for metrics and state, if that port is enabled.
    pub fn http_addr(&self) -> Option<SocketAddr> {
        self.http_addr
    }

    /// Returns the address of the gRPC control service, if that service is enabled.
    pub fn grpc_addr(&self) -> Option<SocketAddr> {
        self.grpc_addr
    }

    /// Returns whether the bookie is writable or read-only, with the reasons for being read-only.
    pub fn mode(&self) -> Mode {
        self.shards.mode()
    }

    /// Sets or clears the operator's read-only flag. While the flag is set, the bookie rejects ordinary adds
    /// and is registered as read-only. The flag does not survive a restart.
    pub fn set_read_only(&self, read_only: bool) {
        self.shards.set_read_only(ReadOnlyReason::Operator, read_only);
    }

    /// Sets or clears the draining flag. While the flag is set, the bookie rejects ordinary adds so that its
    /// ledgers can be re-replicated to other bookies.
    pub fn set_draining(&self, draining: bool) {
        self.shards.set_read_only(ReadOnlyReason::Draining, draining);
    }

    /// Appends the output of `source`, in Prometheus text format, to the metrics served on the HTTP port.
    /// Only the first call has an effect.
    pub fn add_metrics(&self, source: impl Fn() -> String + Send + Sync + 'static) {
        self.control.add_metrics(Box::new(source));
    }

    /// Makes garbage collection keep a ledger that lists only other bookies, unless `is_surplus` returns true for it.
    /// Only the first call has an effect.
    pub fn set_surplus_check(
        &self,
        is_surplus: impl Fn(LedgerId) -> BoxFuture<'static, bool> + Send + Sync + 'static,
    ) {
        let _ = self.checks.surplus.set(Box::new(is_surplus));
    }

    /// Returns a function that lists the bookie's ledgers, for the restore mode. It may outlive the bookie.
    pub fn ledger_lister(&self) -> ListLedgers {
        self.checks.restore.clone().lister(self.shards.clone())
    }

    /// Waits until the bookie fails permanently, which happens when a journal write, a journal sync or a
    /// flush fails. A failed bookie sends no more responses, and its process should exit. Cancel-safe.
    pub async fn failed(&self) -> FatalError {
        self.shards.failed().await
    }

    /// Returns the bookie's damaged ledgers, for re-replication. The handle may outlive the bookie.
    pub fn damage(&self) -> Arc<dyn LocalDamage> {
        Arc::new(ShardDamage::new(self.shards.clone()))
    }

    /// Unregisters the bookie, closes its connections, flushes all entries to entry logs, writes a checkpoint
    /// and stops its threads. Acknowledged entries are safe even if this returns an error, because the next
    /// start then replays the journal.
    pub async fn shutdown(mut self) -> Result<(), FatalError> {
        let Some(Components { server, registration, background, disks, ports, _locks }) =
            self.components.take()
        else {
            return Ok(());
        };
        self.control.advance_phase(Phase::Stopping);
        background.end().await;
        for watcher in disks {
            watcher.abort();
        }
        registration.stop().await;
        server.close().await;
        let closing = self.shards.all().iter().cloned().map(|shard| spawn_blocking(move || shard.close()));
        let closed = join_all(closing).await;
        // The control ports close last, so that operators can monitor the shutdown.
        for port in ports {
            port.close().await;
        }
        closed.into_iter().try_for_each(|closed| closed.map_err(|_| FatalError::Stopped)?)
    }
}

impl Drop for Bookie {
    fn drop(&mut self) {
        if let Some(components) = self.components.take() {
            components.background.abort();
            for watcher in &components.disks {
                watcher.abort();
            }
            components.server.abort();
            self.shards.abandon();
        }
    }
}

fn check_journal_dirs(journal_dirs: &[PathBuf], ledger_dirs: &[PathBuf]) -> Result<(), StartError> {
    if journal_dirs.len() > SHARDS_MAX {
        return Err(StartError::Config(format!(
            "a bookie can have at most {SHARDS_MAX} journal directories"
        )));
    }
    for (at, dir) in journal_dirs.iter().enumerate() {
        let is_among_ledgers = ledger_dirs.iter().any(|ledgers| dir.starts_with(ledgers));
        if journal_dirs[..at].contains(dir) || (journal_dirs.len() > 1 && is_among_ledgers) {
            return Err(StartError::Config(format!(
                "{} is listed twice or lies in a ledger directory; with --extra-journal-dir, each journal needs a \
                 directory of its own",
                dir.display()
            )));
        }
    }
    Ok(())
}

/// Opens the engines concurrently, and divides the caches among them.
async fn open_shards(
    disks: Vec<Disk>,
    config: &Config,
    env: &Environment,
    switch: &Arc<ReadOnlySwitch>,
    open_engine: OpenEngine,
) -> Result<Shards, StartError> {
    let limits = Limits {
        write_cache_bytes: (config.fitted_write_cache_bytes() / disks.len())
            .max(config.write_cache_bytes_min()),
        read_cache_bytes: config.read_cache_bytes / disks.len(),
        journal_bytes: config.journal_bytes,
        segment_bytes: config.segment_bytes,
        journal_device: DeviceOptions {
            device: config.journal_device,
            unsafe_no_sync: config.journal_unsafe_no_sync,
        },
        free_bytes_min: config.free_bytes_min,
    };
    let metrics = Metrics::new(env.clock.clone());
    let capacity_bytes = config.capacity_bytes;
    let capacity = capacity_bytes.map(|bytes| Capacity::new(bytes, disks.len()));
    let open = |(shard, disk): (usize, Disk)| {
        let capacity = capacity.clone();
        let metrics = metrics.clone();
        let switch = switch.clone();
        spawn_blocking(move || {
            let counting = metrics.clone();
            let durable: Complete<Durable> = Box::new(move |tokens| complete(tokens, &counting));
            let limits = fit_to_journal_disk(limits, &disk, capacity_bytes);
            let engine = open_engine(disk, limits, metrics, durable)?;
            if let Some(capacity) = capacity {
                engine.set_capacity(capacity, shard);
                engine.check_space();
            }
            switch.restore(&engine).inspect_err(|_| engine.abandon())?;
            engine.start_journal_task();
            Ok::<_, OpenError>(engine)
        })
    };
    let mut engines = Vec::new();
    let mut failure = None;
    for opened in join_all(disks.into_iter().enumerate().map(open)).await {
        match opened {
            Ok(Ok(engine)) => engines.push(engine),
            Ok(Err(error)) => failure = failure.or(Some(error.into())),
            Err(_) => failure = failure.or(Some(StartError::Interrupted)),
        }
    }
    let Some(failure) = failure else { return Ok(Shards::new(engines)) };
    for engine in engines {
        engine.abandon();
    }
    Err(failure)
}

/// Finds the ledgers that the lost records of the incomplete engines could have belonged to.
async fn limit_loss(
    shards: &Shards,
    metadata: &SharedMetadata,
    env: &Environment,
    bookie: &BookieId,
) -> Result<(), StartError> {
    let assigned = cookie::assigned_ledgers(metadata, env, bookie).await?;
    tracing::warn!(
        %bookie,
        ledgers = assigned.len(),
        "this bookie has lost data; it fences its ledgers, and their missing entries are restored from other bookies"
    );
    for (number, shard) in shards.all().iter().enumerate().filter(|(_, shard)| shard.is_incomplete()) {
        let own =
            Vec::from_iter(assigned.iter().copied().filter(|ledger| shards.number_of(*ledger) == number));
        let shard = shard.clone();
        let limited = spawn_blocking(move || shard.limit_loss_to(&own));
        limited.await.map_err(|_| StartError::Interrupted)?.map_err(OpenError::from)?;
    }
    Ok(())
}

fn tls(config: &Config, authenticator: Option<Arc<Authenticator>>) -> Result<Option<server::Tls>, TlsError> {
    let Some(files) = &config.tls else { return Ok(None) };
    let server = Arc::new(TlsServer::load(files.clone())?);
    Ok(Some(server::Tls { server, required: config.tls_required || authenticator.is_some(), authenticator }))
}

/// Starts garbage collection, compaction and scrubbing for each shard. The shards divide the rates among them.
fn start_background(
    config: &Config,
    shards: &Shards,
    metadata: &SharedMetadata,
    env: &Environment,
    identity: &Identity,
    control: &Control,
    checks: &gc::Checks,
) -> Background {
    let clock = &env.clock;
    let mut background = Background::new();
    let engines = shards.all().to_vec();
    background.spawn(share_tails_when_allowed(engines, metadata.clone(), clock.clone(), background.stop()));
    let count = shards.all().len() as u64;
    for (number, engine) in shards.all().iter().enumerate() {
        let freed = Arc::new(Notify::new());
        let collector = gc::Collector {
            engine: engine.clone(),
            shard: number,
            shard_count: shards.all().len(),
            metadata: metadata.clone(),
            clock: clock.clone(),
            identity: identity.clone(),
            settings: gc::Settings { interval: config.gc_interval, grace: config.gc_grace },
            freed: freed.clone(),
            sweep_request: control.gc(number),
            checks: checks.clone(),
            stop: background.stop(),
        };
        background.spawn(collector.run());
        let settings = compaction::Settings {
            live_ratio: config.compaction_live_ratio,
            bytes_per_second: config.compaction_bytes_per_second.div_ceil(count),
            small_bytes: config.fitted_write_cache_bytes() as u64 / count / compaction::SMALL_LOG_DIVISOR,
            sweep_interval: config.merge_interval,
        };
        let stop = background.stop();
        let compactor =
            Compactor { engine: engine.clone(), clock: clock.clone(), settings, freed, stop: stop.clone() };
        background.spawn(compactor.run());
        let bytes_per_second = config.scrub_bytes_per_second.div_ceil(count);
        let start_percent = usize::try_from(env.random.below(100)).unwrap_or(0);
        let scrubber =
            Scrubber { engine: engine.clone(), clock: clock.clone(), bytes_per_second, start_percent, stop };
        background.spawn(scrubber.run());
    }
    background
}

/// Reduces the segment size and the journal limit to fit a small journal disk or a small capacity. The limit also bounds
/// the size of an entry log. Blocks on disk I/O.
fn fit_to_journal_disk(limits: Limits, disk: &Disk, capacity_bytes: Option<u64>) -> Limits {
    // A disk of unknown size is treated as large.
    let disk_bytes = disk.storage.space(&disk.journal_dir).map_or(u64::MAX, |space| space.total);
    let usable_bytes = disk_bytes.min(capacity_bytes.unwrap_or(u64::MAX));
    let at_most = |part: u64| (usable_bytes / part).max(SEGMENT_BYTES_MIN);
    Limits {
        segment_bytes: limits.segment_bytes.min(at_most(SEGMENT_DISK_DIVISOR)),
        journal_bytes: limits.journal_bytes.min(at_most(JOURNAL_DISK_DIVISOR)),
        ..limits
    }
}

fn wire_limits(config: &Config) -> server::Limits {
    server::Limits {
        frame_bytes_max: config.accepted_frame_bytes(),
        in_flight_bytes_max: config.in_flight_bytes_max,
        connections_max: config.connections_max,
    }
}

/// Binds a control port (HTTP or gRPC) if an address is configured.
async fn bind(
    env: &Environment,
    address: Option<SocketAddr>,
) -> Result<Option<Box<dyn Listener>>, BindError> {
    match address {
        Some(address) => env.network.bind_for(address, Peers::Operators).await.map(Some),
        None => Ok(None),
    }
}

/// Checks every `interval` that the data directories still exist and have enough free space, and less often that
/// the entry logs do. Also records how far the journal is synced. Runs until the task is aborted.
async fn watch_disks(engine: Shard, shards: usize, clock: SharedClock, interval: Duration) {
    let mut logs_checked = clock.now();
    loop {
        clock.sleep(interval).await;
        let checks_logs = clock.now() >= logs_checked + LOG_CHECK_INTERVAL;
        if checks_logs {
            logs_checked = clock.now();
        }
        let engine = engine.clone();
        // A failing file system can block for a long time, so the check runs on a blocking thread. The join
        // error is ignored because the panic hook has already reported the panic.
        let check = move || {
            engine.check_dirs();
            if engine.failure().borrow().is_some() {
                return;
            }
            engine.check_shared_space(shards as u64);
            engine.mark_synced();
            if checks_logs {
                engine.check_log_files();
            }
            if let Err(error) = engine.save_damage() {
                engine.fail(error);
            }
        };
        let _ = spawn_blocking(check).await;
    }
}

/// Returns the host and port that the bookie advertises to clients.
fn advertised(config: &Config, local: SocketAddr) -> Result<(String, u16), StartError> {
    let Some(text) = &config.advertise else { return Ok((local.ip().to_string(), local.port())) };
    match text.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
            let port = port.parse().map_err(|_| {
                StartError::Config(format!(
                    "advertised address '{text}' is not of the form host[:port]; see --advertise"
                ))
            })?;
            Ok((host.to_owned(), port))
        }
        _ => Ok((text.clone(), local.port())),
    }
}
