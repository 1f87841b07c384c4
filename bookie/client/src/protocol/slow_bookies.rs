//! Detects slow bookies by comparing their latency with that of their peers, quarantines them, and readmits
//! them after several fast probes.
//!
//! ```text
//!   Watched ──much slower than its peers for several windows──▶ Quarantined ──several fast probes in a row──▶ Watched
//! ```
//!
//! Slowness is relative: if all bookies are slow, the cause is load, and moving ledgers would make it worse.
//! A bookie is therefore quarantined only if it can be compared with peers, only a fraction of the bookies
//! can be quarantined at once, and quarantines and replacements are rate-limited.

use std::collections::BTreeMap;
use std::time::Duration;

/// The thresholds for quarantining and readmitting slow bookies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowConfig {
    /// The latency below which a bookie is never considered slow, because a few milliseconds do not justify
    /// an ensemble change. Default 100 ms.
    pub floor: Duration,
    /// The factor by which a bookie's latency must exceed the median of its peers to count as slow. Default
    /// 5.
    pub factor: u32,
    /// Number of consecutive windows in which a bookie must be slow before it is quarantined. Default 4,
    /// which is one second.
    pub windows: u32,
    /// Minimum interval between quarantining one bookie and the next. Default 5 s.
    pub verdict_pause: Duration,
    /// Minimum interval between ensemble changes that replace a slow bookie, across all ledgers. Each change
    /// writes to the metadata store. Default 20 ms.
    pub replacement_pause: Duration,
    /// Interval between latency probes of a quarantined bookie. Default 1 s.
    pub probe_pause: Duration,
    /// Number of consecutive fast probes that end a quarantine. It doubles each time the same bookie is
    /// quarantined again, up to a factor of 16. Default 3.
    pub probes: u32,
}

impl Default for SlowConfig {
    fn default() -> Self {
        Self {
            floor: Duration::from_millis(100),
            factor: 5,
            windows: 4,
            verdict_pause: Duration::from_secs(5),
            replacement_pause: Duration::from_millis(20),
            probe_pause: Duration::from_secs(1),
            probes: 3,
        }
    }
}

/// Minimum number of peers to compare a bookie with. A single peer might just be unusually fast.
const PEERS_MIN: usize = 2;
/// The inverse of the fraction of bookies that may be quarantined at once. At least one bookie can always be
/// quarantined.
const QUARANTINED_SHARE: usize = 3;
/// Maximum number of times that [`SlowConfig::probes`] is doubled for a bookie that is quarantined
/// repeatedly.
const RELAPSES_MAX: u32 = 4;
/// Time after a bookie's readmission at which its earlier quarantines are forgotten.
const RELAPSE_MEMORY: Duration = Duration::from_secs(600);

/// An event or a probe request from the slow-bookie detector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict<K> {
    /// The bookie has been quarantined. Open ledgers may replace it, and new ledgers should avoid it.
    Quarantined {
        /// The slow bookie.
        bookie: K,
        /// The bookie's add latency.
        latency: Duration,
        /// The median add latency of the bookie's peers.
        peers: Duration,
    },
    /// The caller should measure the latency of one add to this bookie, and report it with
    /// [`SlowBookies::on_probe`].
    Probe(K),
    /// The bookie is as fast as its peers again, and has left quarantine.
    Readmitted(K),
}

#[derive(Debug)]
enum State {
    Watched { strikes: u32 },
    Quarantined { good: u32, probe_at: Duration, probing: bool },
}

#[derive(Debug)]
struct Bookie {
    state: State,
    relapses: u32,
    judged_at: Duration,
}

/// A state machine that quarantines bookies that are much slower than their peers, and readmits them when
/// they recover. `K` is the bookie's id.
#[derive(Debug)]
pub struct SlowBookies<K> {
    config: SlowConfig,
    /// The state of each bookie that has been slow recently. Healthy bookies have no entry.
    bookies: BTreeMap<K, Bookie>,
    verdicts: Vec<Verdict<K>>,
    next_verdict: Duration,
    next_replacement: Duration,
    /// The median add latency of the bookies outside quarantine, from the last window with samples.
    typical_latency: Duration,
}

impl<K: Ord + Clone> SlowBookies<K> {
    /// Creates a detector in which no bookie is quarantined.
    pub fn new(config: SlowConfig) -> Self {
        Self {
            config,
            bookies: BTreeMap::new(),
            verdicts: Vec::new(),
            next_verdict: Duration::ZERO,
            next_replacement: Duration::ZERO,
            typical_latency: Duration::ZERO,
        }
    }

    /// Evaluates the latency window that ends at `now`. `samples` has the add latency of each bookie that had
    /// adds, and `registered` lists all registered bookies.
    pub(crate) fn on_window(&mut self, now: Duration, samples: &[(K, Duration)], registered: &[K]) {
        // A bookie that is no longer registered is forgotten, so it is not probed and has a clean history if
        // it returns.
        self.bookies
            .retain(|bookie, _| registered.contains(bookie) || samples.iter().any(|(k, _)| k == bookie));
        let compared: Vec<&(K, Duration)> =
            samples.iter().filter(|(bookie, _)| !self.is_quarantined(bookie)).collect();
        if let Some(typical_latency) = lower_median(compared.iter().map(|(_, latency)| *latency)) {
            self.typical_latency = typical_latency;
        }
        for (bookie, latency) in &compared {
            let peers = compared.iter().filter(|(peer, _)| peer != bookie).map(|(_, latency)| *latency);
            let peers: Vec<Duration> = peers.collect();
            let slow = match lower_median(peers.iter().copied()) {
                Some(typical_latency)
                    if peers.len() >= PEERS_MIN && *latency > self.threshold(typical_latency) =>
                {
                    Some(typical_latency)
                }
                _ => None,
            };
            match slow {
                Some(typical_latency) => {
                    self.strike(now, bookie, *latency, typical_latency, registered.len())
                }
                None => self.clear(now, bookie),
            }
        }
        // A window without samples for a bookie resets its count of consecutive slow windows.
        for (bookie, known) in &mut self.bookies {
            if let State::Watched { strikes } = &mut known.state
                && !compared.iter().any(|(k, _)| k == bookie)
            {
                *strikes = 0;
            }
        }
    }

    /// Returns the next quarantine event or due probe, if any.
    pub fn poll(&mut self, now: Duration) -> Option<Verdict<K>> {
        if !self.verdicts.is_empty() {
            return Some(self.verdicts.remove(0));
        }
        self.bookies.iter_mut().find_map(|(bookie, known)| match &mut known.state {
            State::Quarantined { probe_at, probing, .. } if !*probing && *probe_at <= now => {
                *probing = true;
                Some(Verdict::Probe(bookie.clone()))
            }
            _ => None,
        })
    }

    /// Records the result of a probe. `latency` is `None` if the probe failed.
    pub(crate) fn on_probe(&mut self, now: Duration, bookie: &K, latency: Option<Duration>) {
        let quick = latency.is_some_and(|latency| latency <= self.threshold(self.typical_latency) / 2);
        let config = self.config;
        let Some(known) = self.bookies.get_mut(bookie) else { return };
        let needed = config.probes << known.relapses.min(RELAPSES_MAX);
        let State::Quarantined { good, probe_at, probing } = &mut known.state else { return };
        *probing = false;
        *probe_at = now + config.probe_pause;
        *good = if quick { *good + 1 } else { 0 };
        if *good >= needed {
            known.state = State::Watched { strikes: 0 };
            known.judged_at = now;
            known.relapses += 1;
            self.verdicts.push(Verdict::Readmitted(bookie.clone()));
        }
    }

    /// Returns whether the bookie is quarantined as slow.
    pub(crate) fn is_quarantined(&self, bookie: &K) -> bool {
        self.bookies.get(bookie).is_some_and(|known| matches!(known.state, State::Quarantined { .. }))
    }

    /// Returns whether any bookie is quarantined as slow.
    pub(crate) fn any_quarantined(&self) -> bool {
        self.bookies.values().any(|known| matches!(known.state, State::Quarantined { .. }))
    }

    /// Takes a permit for one ledger to replace a slow bookie. Returns false if the rate limit does not allow
    /// a replacement yet.
    pub(crate) fn may_replace(&mut self, now: Duration) -> bool {
        let may = now >= self.next_replacement;
        if may {
            self.next_replacement = now + self.config.replacement_pause;
        }
        may
    }

    fn threshold(&self, typical_latency: Duration) -> Duration {
        self.config.floor.max(typical_latency * self.config.factor)
    }

    fn strike(&mut self, now: Duration, bookie: &K, latency: Duration, peers: Duration, registered: usize) {
        let quarantined =
            self.bookies.values().filter(|known| matches!(known.state, State::Quarantined { .. })).count();
        let has_capacity = quarantined < (registered / QUARANTINED_SHARE).max(1);
        let config = self.config;
        let fresh = || Bookie { state: State::Watched { strikes: 0 }, relapses: 0, judged_at: now };
        let known = self.bookies.entry(bookie.clone()).or_insert_with(fresh);
        let State::Watched { strikes } = &mut known.state else { return };
        *strikes = strikes.saturating_add(1);
        if *strikes < config.windows || !has_capacity || now < self.next_verdict {
            return;
        }
        known.state = State::Quarantined { good: 0, probe_at: now + config.probe_pause, probing: false };
        known.judged_at = now;
        self.next_verdict = now + config.verdict_pause;
        self.verdicts.push(Verdict::Quarantined { bookie: bookie.clone(), latency, peers });
    }

    fn clear(&mut self, now: Duration, bookie: &K) {
        if let Some(known) = self.bookies.get_mut(bookie) {
            known.state = State::Watched { strikes: 0 };
            if known.relapses == 0 || now > known.judged_at + RELAPSE_MEMORY {
                self.bookies.remove(bookie);
            }
        }
    }
}

/// Returns the median latency. With an even number of samples, returns the lower of the two middle values.
fn lower_median(latencies: impl Iterator<Item = Duration>) -> Option<Duration> {
    let mut sorted: Vec<Duration> = latencies.collect();
    sorted.sort_unstable();
    sorted.get(sorted.len().checked_sub(1)? / 2).copied()
}

#[cfg(test)]
mod tests;
