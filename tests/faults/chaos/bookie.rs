//! Kills a bookie with SIGKILL under load, repeatedly and on the same directory. The bookie flushes,
//! checkpoints and frees journal segments many times per second, so the kills hit each of those steps.
//!
//! After every round the bookie must start without help, return every acknowledged entry byte for byte, and
//! reject adds to every ledger whose fence it acknowledged. An entry that was not acknowledged may or may not
//! be present.

use super::{rounds, step};
use anyhow::{Context, Result, bail, ensure};
use magnetar_proto_bookkeeper::code::Code;
use magnetar_proto_bookkeeper::v2::{Flags, Response};
use magnetar_tests::bookkeeper::{Connection, add, body, read};
use magnetar_tests::lone::LoneBookie;
use magnetar_tests::wait;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const WRITERS: u64 = 4;
/// Number of new ledgers per writer and round.
const LEDGERS: u64 = 3;
/// Maximum number of adds in flight per writer.
const WINDOW: usize = 64;
/// Journal bytes between two checkpoints, which is a few tenths of a second of load.
const JOURNAL_BYTES: u64 = 1 << 20;
/// Number of recent rounds whose entries are verified after each restart. All rounds are verified at the end.
const ROUNDS_CHECKED: usize = 3;

/// The adds and fences that the bookie acknowledged in one round.
#[derive(Default)]
struct Acknowledged {
    entries: BTreeSet<(u64, u64)>,
    fenced: BTreeSet<u64>,
}

/// Returns a payload whose content and length depend on the ledger and entry id.
fn payload(ledger: u64, entry: u64) -> Vec<u8> {
    let length = (ledger * 31 + entry * 97) % 3000;
    (0..length).map(|at| (ledger + entry + at) as u8).collect()
}

/// Adds entries round-robin to the ledgers starting at `first`, and occasionally fences one, until the
/// connection breaks.
fn write(mut connection: Connection, first: u64, responses: &AtomicUsize) -> Result<Acknowledged> {
    let mut acknowledged = Acknowledged::default();
    let mut in_flight = 0;
    let mut next = 0;
    loop {
        let mut requests = Vec::new();
        while in_flight < WINDOW {
            let ledger = first + next % LEDGERS;
            let entry = next / LEDGERS;
            requests.push(add(ledger, entry, &payload(ledger, entry)));
            next += 1;
            in_flight += 1;
            if next.is_multiple_of(500) {
                requests.push(read(first + next / 500 % LEDGERS, Some(0), Flags::RECOVERY_READ));
                in_flight += 1;
            }
        }
        if connection.send(&requests).is_err() {
            return Ok(acknowledged);
        }
        let Ok(response) = connection.receive() else { return Ok(acknowledged) };
        in_flight -= 1;
        responses.fetch_add(1, Ordering::Relaxed);
        match response {
            Response::Add { code: Code::Ok, ledger_id, entry_id } => {
                acknowledged.entries.insert((ledger_id.0, entry_id.0));
            }
            Response::Add { code: Code::Fenced, .. } => {}
            Response::Read { code: Code::Ok, ledger_id, .. } => _ = acknowledged.fenced.insert(ledger_id.0),
            other => bail!("{other:?}"),
        }
    }
}

fn check(address: SocketAddr, acknowledged: &Acknowledged) -> Result<()> {
    let mut connection = Connection::connect(address)?;
    let entries: Vec<_> = acknowledged.entries.iter().copied().collect();
    for some in entries.chunks(WINDOW) {
        let reads: Vec<_> =
            some.iter().map(|(ledger, entry)| read(*ledger, Some(*entry), Flags::NONE)).collect();
        connection.send(&reads)?;
        // Responses can be out of order, because cached entries are returned before entries on disk.
        let mut requested: BTreeSet<_> = some.iter().copied().collect();
        while !requested.is_empty() {
            let Response::Read { code, body: found, ledger_id, entry_id: Some(entry_id) } =
                connection.receive()?
            else {
                bail!("expected a read response");
            };
            let ledger = ledger_id.0;
            let entry = entry_id.0;
            ensure!(requested.remove(&(ledger, entry)), "received {ledger}:{entry}, which was not requested");
            let found = found
                .with_context(|| format!("{ledger}:{entry} was acknowledged but cannot be read: {code:?}"))?;
            ensure!(
                found == body(ledger, entry, &payload(ledger, entry)),
                "{ledger}:{entry} differs from what was written"
            );
        }
    }
    for ledger in &acknowledged.fenced {
        match connection.ask(add(*ledger, 1 << 40, b"late"))? {
            Response::Add { code: Code::Fenced, .. } => {}
            other => bail!("ledger {ledger} was fenced, but an add returned {other:?}"),
        }
    }
    Ok(())
}

#[test]
fn a_bookie_killed_under_load_keeps_what_it_acknowledged() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let binary = env!("CARGO_BIN_EXE_lone_bookie");
    let mut bookie = LoneBookie::start(binary, dir.path(), &[JOURNAL_BYTES.to_string()])?;
    let mut rounds_acknowledged: Vec<Acknowledged> = Vec::new();
    let rounds = rounds();
    for round in 0..rounds {
        let responses = AtomicUsize::new(0);
        // Across the rounds, the kill moves from the first responses to several checkpoints later.
        let enough = 10 + usize::try_from(step(round))? * 300;
        let address = bookie.address();
        let acknowledged = std::thread::scope(|scope| -> Result<Acknowledged> {
            let responses = &responses;
            let first = |writer| (round * WRITERS + writer) * LEDGERS + 1;
            // All writers connect before the first one writes, because the kill may follow immediately.
            let connections: Vec<_> =
                (0..WRITERS).map(|_| Connection::connect(address)).collect::<Result<_>>()?;
            let writers: Vec<_> = (0..)
                .zip(connections)
                .map(|(writer, connection)| scope.spawn(move || write(connection, first(writer), responses)))
                .collect();
            let in_time = wait::holds_within(Duration::from_secs(300), || {
                let ended = writers.iter().any(|writer| writer.is_finished());
                ended || responses.load(Ordering::Relaxed) >= enough
            });
            // The bookie is killed even after a timeout, because the writers stop only when it exits.
            bookie.kill()?;
            let mut all = Acknowledged::default();
            for writer in writers {
                let some = writer.join().expect("writer")?;
                all.entries.extend(some.entries);
                all.fenced.extend(some.fenced);
            }
            ensure!(in_time, "timed out waiting for {enough} responses");
            Ok(all)
        });
        rounds_acknowledged.push(acknowledged.with_context(|| format!("round {round}"))?);
        bookie.restart().with_context(|| format!("start after round {round}"))?;
        for acknowledged in rounds_acknowledged.iter().rev().take(ROUNDS_CHECKED) {
            check(bookie.address(), acknowledged).with_context(|| format!("after round {round}"))?;
        }
    }
    for acknowledged in &rounds_acknowledged {
        check(bookie.address(), acknowledged)?;
    }
    let entries: usize = rounds_acknowledged.iter().map(|acknowledged| acknowledged.entries.len()).sum();
    let fenced: usize = rounds_acknowledged.iter().map(|acknowledged| acknowledged.fenced.len()).sum();
    println!("{rounds} kills of a bookie: {entries} acknowledged entries read back, {fenced} fences kept");
    ensure!(entries > 1000, "the rounds wrote too few entries to be meaningful");
    Ok(())
}
