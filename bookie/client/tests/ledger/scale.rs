//! Measures the load that many bookies put on the metadata store, by running their real auditors, workers,
//! integrity checks and placement in simulated time.
//!
//! The ledgers are empty, and one real bookie responds under every bookie id. `MAGNETAR_SCALE_BOOKIES` sets
//! the number of bookies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_bookie::{Bookie, Config};
use magnetar_common::bookies::{self, BookieDirectory, ServiceInfo};
use magnetar_common::clock::{Clock, ManualClock, SystemClock};
use magnetar_common::metadata::{Expect, Lease, MemoryStore, MetadataStore, SharedMetadata};
use magnetar_common::net::PrivateNetwork;
use magnetar_common::pools::PoolName;
use magnetar_common::{Environment, layout};
use magnetar_ledger::placement::{Candidate, Location, PlacementPolicy, RackRule, Slot, Trust, place};
use magnetar_ledger::replication::{AutoRecovery, Settings};
use magnetar_ledger::{Client, ClientConfig};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::entry::DigestType;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::paths::ledger_path;
use magnetar_proto_bookkeeper::underreplication::{lock_path, mark_path};
use magnetar_test_bookies::Bookies;
use tokio::sync::Notify;

use crate::cluster::options;
use crate::metered::Metered;
use crate::replication::without_delays;

const RACKS: usize = 30;
const LEDGERS: u64 = 10_000;
const TICK: Duration = Duration::from_millis(1);

fn count() -> usize {
    std::env::var("MAGNETAR_SCALE_BOOKIES").map_or(60, |count| count.parse().expect("a number"))
}

fn rack(number: usize) -> String {
    format!("/rack-{}", number % RACKS)
}

struct World {
    /// The underlying metadata store, which has no simulated latency and whose requests are not counted.
    store: SharedMetadata,
    metered: Arc<Metered>,
    env: Environment,
    lease: Lease,
}

/// Runs a scenario in simulated time, which advances whenever no task can run.
fn simulate(scene: impl AsyncFnOnce(World)) {
    let idle = Arc::new(Notify::new());
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let parked = idle.clone();
    builder.enable_all().on_thread_park(move || parked.notify_one()).build().unwrap().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let clock = ManualClock::new();
        let memory = MemoryStore::new();
        let env = Environment { network: Arc::new(PrivateNetwork::default()), ..Environment::system() };
        let config = Config::new(dir.path().join("journal"), vec![dir.path().join("ledgers")]);
        let bookie = Bookie::start(config, Arc::new(MemoryStore::new()), env.clone()).await.unwrap();
        let store: SharedMetadata = Arc::new(memory.clone());
        let lease = store.grant_lease(Duration::MAX).await.unwrap();
        for number in 0..count() {
            let info = ServiceInfo {
                host: "localhost".into(),
                port: bookie.local_addr().port(),
                tls: false,
                rack: Some(rack(number)),
                pool: PoolName::default(),
            };
            bookies::register(&store, &Bookies::id(number), &info, lease.id()).await.unwrap();
        }
        let env = Environment { clock: clock.clone(), ..env };
        let world = World { store, metered: Metered::over(memory, clock.clone()), env, lease };
        tokio::spawn(async move {
            loop {
                idle.notified().await;
                clock.advance(TICK);
            }
        });
        scene(world).await;
    });
}

impl World {
    async fn put_ledger(&self, id: u64, ensemble: Vec<BookieId>) {
        let record = LedgerMetadata {
            ensemble_size: 3,
            write_quorum: 3,
            ack_quorum: 2,
            state: LedgerState::Closed { last_entry: None, length: 0 },
            segments: BTreeMap::from([(EntryId::ZERO, ensemble)]),
            digest: DigestType::Crc32c,
            password: Default::default(),
            ctime_ms: None,
            // This property is about as large as the custom metadata that a broker stores.
            custom: BTreeMap::from([("topic".into(), vec![b'x'; 150].into())]),
            c_token: None,
        };
        self.store.put(&ledger_path(LedgerId(id)), record.encode(), Expect::Missing).await.unwrap();
    }

    async fn names_any(&self, id: u64, bookies: &BTreeSet<BookieId>) -> bool {
        let value = self.store.get(&ledger_path(LedgerId(id))).await.unwrap().unwrap();
        LedgerMetadata::decode(&value.bytes).unwrap().last_segment().1.iter().any(|id| bookies.contains(id))
    }

    /// Starts re-replication for the given bookies. They share one client, because thousands of bookie
    /// directories would not fit in memory.
    async fn start(&self, numbers: impl Iterator<Item = usize>, settings: Settings) -> Vec<AutoRecovery> {
        let placement = PlacementPolicy { weigh_free_space: false, ..PlacementPolicy::default() };
        let config = ClientConfig { placement, ..ClientConfig::default() };
        let client = Client::new(self.metered.clone(), self.env.clone(), config).await.unwrap();
        // The bookies exist only as registrations, so they cannot report their sizes.
        let settings = Settings { auto_rebalance: false, ..settings };
        let start = |number| AutoRecovery::start(client.clone(), Bookies::id(number), settings.clone());
        futures::future::try_join_all(numbers.map(start)).await.unwrap()
    }

    /// Creates the metadata of all test ledgers, and returns the ledgers that have a replica on a `watched`
    /// bookie.
    async fn fill(&self, watched: &BTreeSet<BookieId>) -> Vec<u64> {
        let candidate = |number| Candidate {
            id: Bookies::id(number),
            location: Location::parse(&rack(number)),
            tier: 0,
            trusted: true,
            weight: None,
        };
        let candidates: Vec<_> = (0..count()).map(candidate).collect();
        let real = SystemClock::default();
        let mut concerned = Vec::new();
        for id in 0..LEDGERS {
            let rule = RackRule { min_racks_per_write_quorum: 2, enforce: true };
            let placed = place(&[const { Slot::Wanted }; 3], 3, &candidates, rule, Trust::First, id).unwrap();
            concerned.extend(placed.iter().any(|(_, bookie)| watched.contains(bookie)).then_some(id));
            self.put_ledger(id, placed.into_iter().map(|(_, bookie)| bookie).collect()).await;
        }
        println!("{} bookies: a ledger is placed in {:.2?}", count(), real.now() / LEDGERS as u32);
        concerned
    }

    /// Fails the first rack while the given bookies run workers. Returns the number of metadata writes per
    /// repaired ledger.
    async fn lose_a_rack(&self, workers: impl Iterator<Item = usize>) -> usize {
        let lost: BTreeSet<_> = (0..count()).step_by(RACKS).map(Bookies::id).collect();
        let concerned = self.fill(&lost).await;
        let clock = &self.env.clock;
        let running = self.start(workers, without_delays()).await;
        // These watches simulate the garbage collector of each bookie.
        let _watches: Vec<_> =
            running.iter().map(|_| self.metered.watch_deletions("/ledgers/0".."/ledgers/:")).collect();
        clock.sleep(Duration::from_secs(5)).await;
        let begun = clock.now();
        let _ = self.metered.take_traffic();
        for bookie in &lost {
            self.store.delete(&layout::bookie(bookie), Expect::Any).await.unwrap();
        }
        for id in &concerned {
            while self.names_any(*id, &lost).await {
                assert!(
                    clock.now() < Duration::from_secs(3600),
                    "ledger {id} was not repaired within an hour"
                );
                clock.sleep(100 * TICK).await;
            }
        }
        // A worker removes a ledger's mark and its lock after it has changed the metadata.
        for key in concerned.iter().flat_map(|id| [mark_path(LedgerId(*id)), lock_path(LedgerId(*id))]) {
            while self.store.get(&key).await.unwrap().is_some() {
                assert!(clock.now() < Duration::from_secs(3600), "{key} was not removed within an hour");
                clock.sleep(100 * TICK).await;
            }
        }
        let traffic = self.metered.take_traffic();
        let ledgers = concerned.len();
        let [writes, reads, bytes] =
            [traffic.writes, traffic.reads, traffic.bytes_out].map(|all| all / ledgers);
        let workers = running.len();
        let took = clock.now() - begun;
        println!(
            "{workers} workers repaired {ledgers} ledgers in {took:.0?}; per ledger: {writes} writes, \
             {reads} reads, {bytes} bytes out"
        );
        writes
    }
}

#[test]
fn workers_share_the_ledgers_of_a_lost_rack_instead_of_contending_for_each() {
    simulate(async |world| {
        let writes = world.lose_a_rack((0..count()).filter(|number| number % RACKS != 0)).await;
        // A repair needs five writes: mark, lock, metadata update, unmark and unlock. Every bookie also
        // retries the auditor election twice a minute.
        assert!(writes <= 7 + count() / 100, "{writes} metadata writes per ledger");
    });
}

#[test]
fn a_process_reads_only_the_registration_of_the_bookie_that_has_changed() {
    simulate(async |world| {
        let mut directory = BookieDirectory::follow(world.metered.clone()).await.unwrap();
        let listing = world.metered.take_traffic().bytes_out;
        world.store.delete(&layout::bookie(&Bookies::id(1)), Expect::Any).await.unwrap();
        directory.changed().await;
        let info = directory.now().info(&Bookies::id(0)).unwrap().clone();
        bookies::register(&world.store, &Bookies::id(1), &info, world.lease.id()).await.unwrap();
        directory.changed().await;
        assert_eq!(directory.now().writable().count(), count());
        let restart = world.metered.take_traffic();
        println!(
            "a listing of {} bookies has {listing} bytes; a restart costs each process {restart:?}",
            count()
        );
        assert!(restart.bytes_out < 2 * listing / count());
    });
}

#[test]
fn a_new_ledger_does_not_wait_for_bookies_outside_its_ensemble() {
    simulate(async |world| {
        let placement = PlacementPolicy { weigh_free_space: false, ..PlacementPolicy::default() };
        let config = ClientConfig { placement, ..ClientConfig::default() };
        let client = Client::new(world.metered.clone(), world.env.clone(), config).await.unwrap();
        // This bookie accepts connections and never responds.
        let silent = world.env.network.bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let info = ServiceInfo {
            host: "localhost".into(),
            port: silent.local_addr().port(),
            tls: false,
            rack: None,
            pool: PoolName::default(),
        };
        let id = BookieId::new("silent").unwrap();
        bookies::register_read_only(&world.store, &id, &info, world.lease.id()).await.unwrap();
        world.env.clock.sleep(Duration::from_secs(1)).await;

        client.create(options()).await.unwrap();
        let reserved = client.reserve_id().await.unwrap();
        client.draft_reserved(reserved, options()).await.unwrap();
        assert!(silent.accept().now_or_never().is_none(), "the bookie was asked");
    });
}

#[test]
fn one_worker_repairs_the_shares_of_bookies_that_run_none() {
    simulate(async |world| {
        let writes = world.lose_a_rack(1..2).await;
        assert!(writes <= 5, "{writes} metadata writes per ledger");
    });
}

#[test]
fn the_integrity_checks_of_all_bookies_together_keep_to_one_rate() {
    simulate(async |world| {
        // All ledgers are on three bookies, because in a large cluster most metadata that a bookie scans
        // concerns other bookies.
        for id in 0..LEDGERS {
            world.put_ledger(id, (0..3).map(Bookies::id).collect()).await;
        }
        let settings = Settings { integrity_interval: TICK, ..Settings::default() };
        let _running = world.start(3..count(), settings).await;
        let span = 20 * TICK * count() as u32;
        world.env.clock.sleep(span).await;
        let rate = world.metered.take_traffic().bytes_out as f64 / 1e6 / span.as_secs_f64();
        println!("{} bookies running integrity checks concurrently read {rate:.0} MB/s", count());
        assert!((10.0..45.0).contains(&rate));
    });
}
