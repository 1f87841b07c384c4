//! Tests a bookie with several journals: it must answer like one bookie, and never start with a part of its ledgers.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use magnetar_bookie::offline::{self, Dirs};
use magnetar_bookie::{Bookie, Config, IdentityError, StartError};
use magnetar_common::layout;
use magnetar_common::metadata::Expect;
use magnetar_common::storage::{RealStorage, Storage};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::DigestType;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::{BookieId, Code, paths, v2};

use crate::support::{Client, Fixture, KEY, add, body, fence, http_get, read};

const LEDGERS: u64 = 24;

/// The directories of a bookie with two ledger disks, on the real file system.
struct Disks {
    fixture: Fixture,
    root: tempfile::TempDir,
}

impl Disks {
    fn new() -> Self {
        Disks { fixture: Fixture::new(), root: tempfile::tempdir().unwrap() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    async fn start(&self, journals: &[&str]) -> Result<Bookie, StartError> {
        let config = Config {
            journal_dir: self.path(journals[0]),
            extra_journal_dirs: journals[1..].iter().map(|name| self.path(name)).collect(),
            ledger_dirs: vec![self.path("disk-a"), self.path("disk-b")],
            http: Some(([127, 0, 0, 1], 0).into()),
            ..self.fixture.config()
        };
        let env = magnetar_common::Environment::system();
        Bookie::start(config, self.fixture.metadata.clone(), env).await
    }

    /// Starts a bookie with three journals, and stores one entry of each ledger with a single write to the socket.
    async fn filled() -> (Self, Bookie) {
        let disks = Disks::new();
        let bookie = disks.start(&["j1", "j2", "j3"]).await.unwrap();
        let mut requests = bytes::BytesMut::new();
        for ledger in 0..LEDGERS {
            let record = record_on(bookie.id());
            disks
                .fixture
                .metadata
                .put(&paths::ledger_path(LedgerId(ledger)), record.encode(), Expect::Any)
                .await
                .unwrap();
            v2::encode_request(&add(ledger, 0), &mut requests);
        }
        let mut client = Client::connect(&bookie).await;
        client.send(&requests).await;
        for _ in 0..LEDGERS {
            assert_eq!(code(&client.next_v2().await), Code::Ok);
        }
        (disks, bookie)
    }
}

fn record_on(bookie: &BookieId) -> LedgerMetadata {
    LedgerMetadata {
        ensemble_size: 1,
        write_quorum: 1,
        ack_quorum: 1,
        state: LedgerState::Open,
        segments: [(EntryId(0), vec![bookie.clone()])].into(),
        digest: DigestType::Crc32c,
        password: Default::default(),
        ctime_ms: None,
        custom: Default::default(),
        c_token: None,
    }
}

fn code(response: &v2::Response) -> Code {
    match response {
        v2::Response::Add { code, .. } | v2::Response::Read { code, .. } => *code,
        other => panic!("{other:?}"),
    }
}

/// Returns the ledgers whose first entry the bookie cannot serve. It must not report any of them as absent.
async fn unreadable(bookie: &Bookie) -> Vec<LedgerId> {
    let mut client = Client::connect(bookie).await;
    let mut ledgers = Vec::new();
    for ledger in 0..LEDGERS {
        match client.v2(read(ledger, Some(0))).await {
            v2::Response::Read { body: Some(found), .. } => assert_eq!(found, body(ledger, 0)),
            refused => {
                assert_eq!(code(&refused), Code::Io, "ledger {ledger}");
                ledgers.push(LedgerId(ledger));
            }
        }
    }
    ledgers
}

fn empty(dir: &Path) {
    std::fs::remove_dir_all(dir).unwrap();
    std::fs::create_dir(dir).unwrap();
}

#[tokio::test]
async fn entries_and_fences_of_every_shard_survive_a_crash_and_a_shutdown() {
    let (disks, bookie) = Disks::filled().await;
    let mut client = Client::connect(&bookie).await;
    for ledger in (0..LEDGERS).step_by(2) {
        assert_eq!(code(&client.v2(fence(ledger, None, Some(KEY))).await), Code::Ok);
    }
    drop(bookie);
    for _ in 0..2 {
        let bookie = disks.start(&["j1", "j2", "j3"]).await.unwrap();
        assert_eq!(unreadable(&bookie).await, []);
        let mut client = Client::connect(&bookie).await;
        for ledger in 0..LEDGERS {
            let expected = if ledger % 2 == 0 { Code::Fenced } else { Code::Ok };
            assert_eq!(code(&client.v2(add(ledger, 1)).await), expected);
        }
        let (_, metrics) = http_get(bookie.http_addr().unwrap(), "/metrics").await;
        assert!(metrics.contains(&format!("bookie_ledgers_count {LEDGERS}\n")), "{metrics}");
        bookie.shutdown().await.unwrap();
    }
    let storage: Arc<dyn Storage> = Arc::new(RealStorage);
    let mut ledgers = 0;
    let whole =
        Dirs { journal_dir: disks.path("j1"), ledger_dirs: vec![disks.path("disk-a"), disks.path("disk-b")] };
    for partial in [vec![], vec![disks.path("j2")], vec![disks.path("j2"), disks.path("j2")]] {
        assert!(offline::shards(&*storage, &whole, &partial).is_err(), "a tool must cover the whole bookie");
    }
    for dirs in offline::shards(&*storage, &whole, &[disks.path("j2"), disks.path("j3")]).unwrap() {
        let is_there =
            |ledger: &u64| offline::inspect_ledger(&storage, &dirs, LedgerId(*ledger)).unwrap().known;
        let own = (0..LEDGERS).filter(is_there).count();
        assert!(own > 0, "{dirs:?} has a share of the ledgers");
        ledgers += own;
    }
    assert_eq!(ledgers as u64, LEDGERS);
}

#[tokio::test]
async fn a_bookie_does_not_start_with_other_journals_than_its_own() {
    let (disks, bookie) = Disks::filled().await;
    bookie.shutdown().await.unwrap();
    let wrong: [&[&str]; 7] = [
        &["j1"],
        &["j1", "j2"],
        &["j1", "j2", "j3", "j4"],
        &["j1", "j3", "j2"],
        &["j2", "j1", "j3"],
        &["j1", "j2", "j2"],
        &["j1", "j2", "unmounted"],
    ];
    for journals in wrong {
        assert!(disks.start(journals).await.is_err(), "{journals:?}");
    }
    assert_eq!(unreadable(&disks.start(&["j1", "j2", "j3"]).await.unwrap()).await, []);

    let single = Disks::new();
    single.start(&["j1"]).await.unwrap().shutdown().await.unwrap();
    let refused = single.start(&["j1", "j2"]).await.err().unwrap().to_string();
    assert!(refused.contains("was created with 1 journal directories, not 2"), "{refused}");
    single.start(&["j1"]).await.unwrap();
}

#[tokio::test]
async fn an_empty_disk_needs_a_readmission_and_costs_only_what_was_on_it() {
    for (disk, is_flushed) in [("j2", false), ("disk-a", true)] {
        let (disks, bookie) = Disks::filled().await;
        let id = bookie.id().clone();
        if is_flushed {
            bookie.shutdown().await.unwrap();
        } else {
            drop(bookie);
        }
        empty(&disks.path(disk));
        let refused = disks.start(&["j1", "j2", "j3"]).await.err().unwrap();
        assert!(
            matches!(&refused, StartError::Identity(IdentityError::Missing { dir }) if *dir == disks.path(disk))
        );

        let metadata = &disks.fixture.metadata;
        let cookie = metadata.get(&layout::cookie(&id)).await.unwrap().unwrap();
        metadata.put(&layout::readmission(&id), cookie.bytes, Expect::Any).await.unwrap();
        let bookie = disks.start(&["j1", "j2", "j3"]).await.unwrap();
        let lost = unreadable(&bookie).await;
        let damaged = bookie.damage().damaged_ledgers();
        assert_eq!(lost, Vec::from_iter(damaged.iter().map(|damaged| damaged.ledger)), "{disk}");
        assert!(is_flushed || (1..LEDGERS as usize / 2).contains(&lost.len()), "{lost:?}");
        assert!(!bookie.mode().is_read_only());
        bookie.damage().forget_damage(damaged).await;
        assert_eq!(bookie.damage().damaged_ledgers(), []);
    }
}

#[tokio::test]
async fn the_loss_of_any_journal_fails_the_whole_bookie() {
    let (disks, bookie) = Disks::filled().await;
    std::fs::rename(disks.path("j3"), disks.path("gone")).unwrap();
    let failure = bookie.failed().await.to_string();
    assert!(failure.contains("j3"), "{failure}");
}

#[tokio::test]
async fn a_first_start_is_refused_if_a_ledger_directory_would_hold_anything_but_its_shards() {
    for journals in [["j1", "disk-a/j2"], ["disk-b/j1", "j2"], ["j1", "j1/../disk-a/j2"]] {
        assert!(Disks::new().start(&journals).await.is_err(), "{journals:?}");
    }
    let (disks, bookie) = Disks::filled().await;
    bookie.shutdown().await.unwrap();
    let in_other_cluster = Disks { fixture: Fixture::new(), root: disks.root };
    let refused = in_other_cluster.start(&["new-1", "new-2"]).await.err().unwrap().to_string();
    assert!(refused.contains("belongs to a bookie with 3 journals"), "{refused}");
}
