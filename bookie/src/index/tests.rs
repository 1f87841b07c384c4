//! Measures the memory use of a million ledgers, for the figures in the `index` module's documentation. Run
//! it manually: `cargo test --release -p magnetar-bookie --lib million -- --ignored --nocapture`.

use magnetar_proto_base::ids::LedgerId;

use super::*;

const LEDGERS: u64 = 1_000_000;

/// Returns the resident memory of this process, in bytes.
fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()).unwrap() * 4096
}

fn report(what: &str, before: u64) {
    let bytes = resident_bytes() - before;
    println!("{what}: {} MiB, {} bytes per ledger", bytes >> 20, bytes / LEDGERS);
}

fn add_parts(ledgers: &mut Ledgers, round: u32) {
    for id in 0..LEDGERS {
        let ledger = ledgers.table.ensure(LedgerId(id));
        let part = Part::of(round + 1, u64::from(round) * 10, 10, id as u32, 1000);
        ledger.runs.add(part, &Offsets::default(), &mut ledgers.usage);
    }
}

#[test]
#[ignore = "benchmark; run it manually"]
fn a_million_ledgers() {
    let before = resident_bytes();
    let mut ledgers = Ledgers::default();
    for id in 0..LEDGERS {
        ledgers.admit(LedgerId(id), &[1; 20]).unwrap();
    }
    report("without entries", before);
    for round in 0..10 {
        add_parts(&mut ledgers, round);
        report(&format!("with runs in {} logs", round + 1), before);
    }
    assert_eq!(ledgers.usage_of(3).entries, 10 * LEDGERS);

    let before = resident_bytes();
    let mut ledgers = Ledgers::default();
    for id in 0..LEDGERS {
        let mut key = [1; 20];
        key[..8].copy_from_slice(&id.to_be_bytes());
        ledgers.admit(LedgerId(id), &key).unwrap();
    }
    report("each with its own master key", before);
    assert_eq!(ledgers.len() as u64, LEDGERS);
}
