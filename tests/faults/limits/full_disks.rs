//! Tests a bookie under write load whose disks run out of bytes or inodes and are then emptied again.
//!
//! No acknowledged entry may be lost, the bookie must keep running, and it must accept entries again soon
//! after space is available. `MAGNETAR_FULL_DISKS` sets how often the disks are filled.

use anyhow::{Context, Result};
use magnetar_proto_bookkeeper::code::Code;
use magnetar_proto_bookkeeper::v2::Response;
use magnetar_tests::bookkeeper::{Connection, add, body};
use magnetar_tests::disk::{self, Disk};
use magnetar_tests::lone::LoneBookie;
use magnetar_tests::network::NamespaceStatus;
use magnetar_tests::wait;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const LEDGER: u64 = 1;
const PAYLOAD_BYTES: usize = 10_000;

/// Documented maximum time to resume after disk space is available again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay between two adds, so that the test's own entries do not fill the disk.
const PAUSE: Duration = Duration::from_millis(5);

/// Time without an acknowledged add after which the bookie counts as blocked by the full disk.
const QUIET: Duration = Duration::from_secs(1);

fn payload(entry: u64) -> Vec<u8> {
    entry.to_be_bytes().into_iter().cycle().take(PAYLOAD_BYTES).collect()
}

/// A writer that adds entries one at a time and retries each until it is acknowledged.
#[derive(Default)]
struct Writer {
    acknowledged: AtomicU64,
    done: AtomicBool,
}

impl Writer {
    fn run(&self, bookie: SocketAddr) {
        while !self.done.load(Ordering::Relaxed) {
            // The connection fails while the bookie is restarting.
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
                other => panic!("unexpected response {other:?} for entry {entry}"),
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

    fn wait_until_blocked(&self) {
        wait::until("nothing can be stored", Duration::from_secs(60), || {
            let before = self.acknowledged();
            wait::pause(QUIET);
            (self.acknowledged() == before).then_some(())
        });
    }

    /// Checks that every acknowledged entry can be read.
    fn check(&self, bookie: SocketAddr) -> Result<()> {
        let mut connection = Connection::connect(bookie)?;
        for entry in 0..self.acknowledged() {
            let found = connection.read(LEDGER, entry)?;
            assert!(found == Ok(body(LEDGER, entry, &payload(entry))), "entry {entry}: {:?}", found.err());
        }
        Ok(())
    }
}

/// Runs `test` with a writer and a bookie whose journal and entry logs are in the given directories.
fn with_bookie(
    home: &Path,
    journal: &Path,
    ledgers: &Path,
    test: impl FnOnce(&mut LoneBookie, &Writer) -> Result<()>,
) -> Result<()> {
    for (name, target) in [("journal", journal), ("ledgers", ledgers)] {
        std::fs::create_dir_all(target)?;
        symlink(target, home.join(name))?;
    }
    let mut bookie = LoneBookie::start(env!("CARGO_BIN_EXE_lone_bookie"), home, &[])?;
    let address = bookie.address();
    let writer = Writer::default();
    std::thread::scope(|threads| {
        threads.spawn(|| writer.run(address));
        // The panic is caught because the scope would otherwise wait for the writer forever.
        let tested = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            writer.wait_until_it_writes(RECOVERY_TIMEOUT);
            test(&mut bookie, &writer)?;
            writer.check(address)
        }));
        writer.done.store(true, Ordering::Relaxed);
        if !matches!(tested, Ok(Ok(()))) {
            // The writer may be blocked on a response, so the bookie is killed to release it.
            let _ = bookie.kill();
        }
        tested.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Enters the mount namespace and returns whether this process must run the test body. Prints the reason if
/// namespaces are unavailable.
fn is_inside() -> Result<bool> {
    match disk::enter()? {
        NamespaceStatus::Inside => Ok(true),
        NamespaceStatus::Done => Ok(false),
        NamespaceStatus::None(reason) => {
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
        for round in 0..disk::fill_rounds() {
            disk.fill()?;
            writer.wait_until_blocked();
            if round % 2 == 1 {
                // A bookie that restarts on a full disk must still serve reads.
                bookie.kill()?;
                bookie.restart().context("restart on a full disk")?;
                writer.check(bookie.address())?;
            }
            disk.empty()?;
            writer.wait_until_it_writes(RECOVERY_TIMEOUT);
            disk.use_up_files()?;
            // The bookie may keep writing as long as it needs no new file.
            wait::pause(QUIET);
            disk.empty()?;
            writer.wait_until_it_writes(RECOVERY_TIMEOUT);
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
        for round in 0..disk::fill_rounds() {
            // The two disks are filled alternately, because either one alone must block writes.
            let full = &disks[(round as usize + 1) % disks.len()];
            full.fill()?;
            writer.wait_until_blocked();
            full.empty()?;
            writer.wait_until_it_writes(RECOVERY_TIMEOUT);
        }
        Ok(())
    })
}
