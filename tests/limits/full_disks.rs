//! Disks that others fill to the last byte, or to the last inode, and empty again, under a bookie that is written to.
//!
//! What must hold: nothing that was acknowledged is lost, the bookie lives on, and it stores entries again soon after there is
//! space. `MAGNETAR_FULL_DISKS=5` fills them so many times.

use anyhow::{Context, Result};
use magnetar_proto::bookkeeper::code::Code;
use magnetar_proto::bookkeeper::v2::Response;
use magnetar_tests::bookkeeper::{Connection, add, body};
use magnetar_tests::disk::{self, Disk};
use magnetar_tests::lone::Lone;
use magnetar_tests::network::Place;
use magnetar_tests::wait;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const LEDGER: u64 = 1;
const PAYLOAD_BYTES: usize = 10_000;

/// What is promised to users, from the moment there is space again.
const BACK: Duration = Duration::from_secs(30);

/// Between two adds: the entries of a test must not fill the disk by themselves.
const PAUSE: Duration = Duration::from_millis(5);

/// A bookie that has stored nothing for so long will not before there is space.
const QUIET: Duration = Duration::from_secs(1);

fn rounds() -> u32 {
    let told = std::env::var("MAGNETAR_FULL_DISKS").ok();
    told.map_or(2, |text| text.parse().expect("MAGNETAR_FULL_DISKS is a number"))
}

fn payload(entry: u64) -> Vec<u8> {
    entry.to_be_bytes().into_iter().cycle().take(PAYLOAD_BYTES).collect()
}

/// Adds entries one after the other, each until it is acknowledged, whatever happens to the bookie.
#[derive(Default)]
struct Writer {
    acknowledged: AtomicU64,
    done: AtomicBool,
}

impl Writer {
    fn run(&self, bookie: SocketAddr) {
        while !self.done.load(Ordering::Relaxed) {
            // It may be restarting.
            if let Ok(mut connection) = Connection::connect(bookie) {
                let _ended = self.write(&mut connection);
            }
            wait::pause(PAUSE);
        }
    }

    fn write(&self, connection: &mut Connection) -> Result<()> {
        while !self.done.load(Ordering::Relaxed) {
            let entry = self.acknowledged.load(Ordering::Relaxed);
            match connection.ask(add(LEDGER, entry, &payload(entry)))? {
                Response::Add { code: Code::Ok, .. } => _ = self.acknowledged.fetch_add(1, Ordering::Relaxed),
                Response::Add { code: Code::ReadOnly, .. } => {}
                other => panic!("{other:?} answers entry {entry}"),
            }
            wait::pause(PAUSE);
        }
        Ok(())
    }

    fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    fn wait_until_it_writes(&self, limit: Duration) {
        let before = self.acknowledged();
        wait::until("entries are stored", limit, || (self.acknowledged() > before + 20).then_some(()));
    }

    fn wait_until_it_cannot(&self) {
        wait::until("nothing can be stored", Duration::from_secs(60), || {
            let before = self.acknowledged();
            wait::pause(QUIET);
            (self.acknowledged() == before).then_some(())
        });
    }

    /// That all that was acknowledged can be read.
    fn check(&self, bookie: SocketAddr) -> Result<()> {
        let mut connection = Connection::connect(bookie)?;
        for entry in 0..self.acknowledged() {
            let found = connection.read(LEDGER, entry)?;
            assert!(found == Ok(body(LEDGER, entry, &payload(entry))), "entry {entry}: {:?}", found.err());
        }
        Ok(())
    }
}

/// Runs `test` with a writer over a bookie whose journal and entry logs lie in these directories.
fn with_bookie(
    home: &Path,
    journal: &Path,
    ledgers: &Path,
    test: impl FnOnce(&mut Lone, &Writer) -> Result<()>,
) -> Result<()> {
    for (name, target) in [("journal", journal), ("ledgers", ledgers)] {
        std::fs::create_dir_all(target)?;
        symlink(target, home.join(name))?;
    }
    let mut bookie = Lone::start(env!("CARGO_BIN_EXE_lone_bookie"), home, &[])?;
    let (address, writer) = (bookie.address(), Writer::default());
    std::thread::scope(|threads| {
        threads.spawn(|| writer.run(address));
        // A panic would wait for the writer for ever.
        let tested = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            writer.wait_until_it_writes(BACK);
            test(&mut bookie, &writer)?;
            writer.check(address)
        }));
        writer.done.store(true, Ordering::Relaxed);
        if !matches!(tested, Ok(Ok(()))) {
            // It may owe an answer.
            let _ = bookie.kill();
        }
        tested.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Whether the test is to run here; says why not where it cannot.
fn is_inside() -> Result<bool> {
    match disk::enter()? {
        Place::Inside => Ok(true),
        Place::Done => Ok(false),
        Place::None(reason) => {
            println!("SKIPPED limits/full_disks: {reason}");
            Ok(false)
        }
    }
}

#[test]
fn a_bookie_outlives_a_disk_that_others_fill_and_empty() -> Result<()> {
    if !is_inside()? {
        return Ok(());
    }
    let home = tempfile::tempdir()?;
    let disk = Disk::mount(&home.path().join("disk"), 256, 2000)?;
    with_bookie(home.path(), &disk.root().join("journal"), &disk.root().join("ledgers"), |bookie, writer| {
        for round in 0..rounds() {
            disk.fill()?;
            writer.wait_until_it_cannot();
            if round % 2 == 1 {
                // Who restarts it now reads all the same.
                bookie.kill()?;
                bookie.restart().context("restart on a full disk")?;
                writer.check(bookie.address())?;
            }
            disk.empty()?;
            writer.wait_until_it_writes(BACK);
            disk.use_up_files()?;
            // It may go on for as long as it needs no new file.
            wait::pause(QUIET);
            disk.empty()?;
            writer.wait_until_it_writes(BACK);
        }
        Ok(())
    })
}

#[test]
fn a_bookie_outlives_a_full_disk_of_entry_logs_beside_a_journal_with_space() -> Result<()> {
    if !is_inside()? {
        return Ok(());
    }
    let home = tempfile::tempdir()?;
    let disks = [
        Disk::mount(&home.path().join("fast"), 128, 2000)?,
        Disk::mount(&home.path().join("large"), 256, 2000)?,
    ];
    let [journal, ledgers] = disks.each_ref().map(Disk::root);
    with_bookie(home.path(), &journal.join("journal"), &ledgers.join("ledgers"), |_, writer| {
        for round in 0..rounds() {
            // Both in turn: one of them is enough.
            let full = &disks[(round as usize + 1) % disks.len()];
            full.fill()?;
            writer.wait_until_it_cannot();
            full.empty()?;
            writer.wait_until_it_writes(BACK);
        }
        Ok(())
    })
}
