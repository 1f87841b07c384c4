//! Tests network partitions between any two nodes of a cluster, in one or both directions, and the recovery
//! afterwards.
//!
//! Each node has its own network namespace. The producers can reach all nodes at all times.

use super::{Run, rounds};
use anyhow::{Result, ensure};
use hdrhistogram::Histogram;
use magnetar_common::clock::Clock;
use magnetar_tests::cluster::Layout;
use magnetar_tests::network::{self, NamespaceStatus, Network};
use magnetar_tests::wait;
use std::time::Duration;

const NODES: [&str; 6] = ["broker 0", "broker 1", "bookie 0", "bookie 1", "bookie 2", "etcd"];
const ETCD: usize = 5;

/// Duration of a partition in CI. Longer than a broker's lease.
const CUT_FOR_CI: Duration = Duration::from_secs(5);
/// Number of different partition durations in the full run, which range from 5 to 20 s.
const SPREAD: u64 = 16;

/// Pause between two partitions in the full run, so that connections are re-established. Otherwise two
/// bookies could be unreachable at once, which a 3/3/2 ledger does not tolerate.
const RECOVERY_PAUSE: Duration = Duration::from_secs(5);

/// Maximum time from the end of a partition to the next receipt. The test prints the actual times.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);

/// A partition that drops packets from node `from` to node `to`, and also in the reverse direction if `both`
/// is set.
#[derive(Clone, Copy, Debug)]
struct Cut {
    from: usize,
    to: usize,
    both: bool,
}

impl Cut {
    fn name(self) -> String {
        let arrow = if self.both { "<->" } else { "->" };
        format!("{} {arrow} {}", NODES[self.from], NODES[self.to])
    }

    /// Returns the broker that cannot renew its lease during this partition, if any.
    fn lease(self) -> Option<usize> {
        let ends = [self.from, self.to];
        ends.contains(&ETCD).then(|| ends[0].min(ends[1])).filter(|broker| *broker < 2)
    }

    fn make(self, network: &Network) -> Result<()> {
        network.cut(self.from, self.to)?;
        if self.both { network.cut(self.to, self.from) } else { Ok(()) }
    }

    fn heal(self, network: &Network) -> Result<()> {
        network.heal(self.to)?;
        if self.both { network.heal(self.from) } else { Ok(()) }
    }
}

/// Returns every one-way and two-way partition between two nodes.
fn every_cut() -> Vec<Cut> {
    let pairs = (0..NODES.len()).flat_map(|a| (a + 1..NODES.len()).map(move |b| (a, b)));
    pairs
        .flat_map(|(a, b)| {
            let one_way = [(a, b), (b, a)].map(|(from, to)| Cut { from, to, both: false });
            one_way.into_iter().chain([Cut { from: a, to: b, both: true }])
        })
        .collect()
}

/// Returns three partitions: a broker loses its lease, a bookie's responses to a broker are dropped, and the
/// two brokers cannot reach each other.
fn cuts_for_ci() -> Vec<Cut> {
    vec![
        Cut { from: 0, to: ETCD, both: true },
        Cut { from: 2, to: 1, both: false },
        Cut { from: 0, to: 1, both: true },
    ]
}

/// With `MAGNETAR_CHAOS_ROUNDS=45`, the test runs every partition once.
#[test]
fn nothing_is_lost_when_any_two_nodes_are_cut_apart() -> Result<()> {
    // Only the outer process takes the lock, because the process in the namespace runs no other test.
    let turn = std::env::var_os(network::INSIDE).is_none().then(|| super::CLUSTER_LOCK.blocking_lock());
    let place = network::enter()?;
    drop(turn);
    match place {
        NamespaceStatus::Done => Ok(()),
        NamespaceStatus::None(reason) => {
            println!("SKIPPED chaos/partitions: {reason}");
            Ok(())
        }
        NamespaceStatus::Inside => tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?
            .block_on(partitions()),
    }
}

async fn partitions() -> Result<()> {
    let network = Network::new(NODES.len())?;
    let sites = &network.sites;
    let layout = Layout {
        brokers: sites[..2].to_vec(),
        bookies: sites[2..ETCD].to_vec(),
        etcd: sites[ETCD..].to_vec(),
        ..Layout::local(0)
    };
    let Some(mut run) = Run::start_as("partitions", &layout, 10).await? else { return Ok(()) };
    let rounds = rounds(0);
    let cuts = if rounds == 0 { cuts_for_ci() } else { every_cut() };
    let mut healing = Histogram::<u64>::new(3)?;
    for (round, cut) in cuts.iter().cycle().take(rounds.max(cuts.len())).enumerate() {
        let length = match rounds {
            0 => CUT_FOR_CI,
            _ => CUT_FOR_CI + Duration::from_secs(round as u64 * 7 % SPREAD),
        };
        let leases_lost = |run: &Run| match cut.lease() {
            Some(broker) => {
                let log = run.cluster.brokers[broker].role.log();
                log.iter().filter(|line| line.contains("lease has expired")).count()
            }
            None => 0,
        };
        let lost_before = leases_lost(&run);
        let from = run.now();
        cut.make(&network)?;
        while run.now() < from + length {
            run.clock.sleep(Duration::from_millis(20)).await;
        }
        cut.heal(&network)?;
        let healed = run.now();
        run.wait_for_receipts(5).await;
        let until = run.now();
        let mut gap = Duration::ZERO;
        let mut after = Duration::ZERO;
        for publisher in &run.publishers {
            let log = publisher.log();
            let first = log.receipts.iter().map(|(_, at)| *at).find(|at| *at >= healed);
            let first = first.unwrap_or(until).saturating_sub(healed);
            healing.record(u64::try_from(first.as_millis())?)?;
            run.gaps.record(u64::try_from(log.longest_gap(from, until).as_millis())?)?;
            gap = gap.max(log.longest_gap(from, until));
            after = after.max(first);
        }
        println!(
            "chaos/partitions: {} for {length:?}: longest gap {gap:?}, after healing {after:?}",
            cut.name()
        );
        // A partition between a broker and etcd must cost the lease. This proves that packets were really
        // dropped.
        let had_effect = || cut.lease().is_none() || leases_lost(&run) > lost_before;
        ensure!(wait::holds_within(RECOVERY_TIMEOUT, had_effect), "{} had no effect", cut.name());
        ensure!(
            after < RECOVERY_TIMEOUT,
            "{}: a topic resumed only {after:?} after the partition healed",
            cut.name()
        );
        while rounds > 0 && run.now() < healed + RECOVERY_PAUSE {
            run.wait_for_receipts(5).await;
        }
    }
    println!(
        "chaos/partitions: publishing resumed p50 {} ms, p99 {} ms, max {} ms after healing",
        healing.value_at_quantile(0.5),
        healing.value_at_quantile(0.99),
        healing.max()
    );
    run.finish().await.map(drop)
}
