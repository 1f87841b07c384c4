//! Explains the controller's verdicts in the log and in the report that `magnetar admin pools sizing` shows.

use std::time::Duration;

use magnetar_broker_metadata::sizing::{DECISIONS_MAX, Decision, GroupReport, REFRESH_MS, Report};
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::SharedMetadata;

use crate::backend::Group;
use crate::decide::{Outcome, Verdict};

/// Minimum interval between two writes of a report without a new decision.
const WRITE_INTERVAL_MIN: Duration = Duration::from_secs(1);

pub(crate) struct Reporter {
    clock: SharedClock,
    /// The groups of this round, and of the last one.
    groups: Vec<GroupReport>,
    previous: Vec<GroupReport>,
    /// The decisions that are not in the stored report yet.
    decisions: Vec<Decision>,
    has_news: bool,
    written_at: Option<Duration>,
    last_failure: String,
}

impl Reporter {
    pub(crate) fn new(clock: SharedClock) -> Reporter {
        Reporter {
            clock,
            groups: Vec::new(),
            previous: Vec::new(),
            decisions: Vec::new(),
            has_news: false,
            written_at: None,
            last_failure: String::new(),
        }
    }

    pub(crate) fn note_failure(&mut self, failure: &str) {
        if self.last_failure != failure {
            tracing::warn!("{failure}; the controller waits and retries");
            failure.clone_into(&mut self.last_failure);
        }
    }

    /// Logs each change, and any other verdict that differs from the last one by more than its figures.
    pub(crate) fn note(&mut self, group: &Group, verdict: &Verdict) {
        let pool = &group.pool;
        let layer = group.layer_name();
        let explanation = verdict.explain(group);
        let is_same = |other: &GroupReport| other.pool == *pool && other.layer == layer;
        let is_news = !self
            .previous
            .iter()
            .any(|before| is_same(before) && words(&before.explanation).eq(words(&explanation)));
        match verdict.outcome {
            Outcome::Act(_) => {
                tracing::info!(%pool, "decision: {explanation}");
                if self.decisions.len() == DECISIONS_MAX {
                    self.decisions.remove(0);
                }
                self.decisions.push(Decision {
                    time_ms: self.clock.unix_ms(),
                    pool: pool.clone(),
                    layer: layer.to_owned(),
                    explanation: explanation.clone(),
                });
            }
            Outcome::Short if is_news => tracing::warn!(%pool, "{layer}: {explanation}"),
            Outcome::Keep | Outcome::Wait if is_news => tracing::info!(%pool, "{layer}: {explanation}"),
            _ => {}
        }
        self.has_news |= is_news;
        self.groups.retain(|other| !is_same(other));
        self.groups.push(GroupReport {
            pool: pool.clone(),
            layer: layer.to_owned(),
            servers: group.running().count(),
            min: group.limits.min.min(group.limits.max),
            max: group.limits.max,
            is_short: verdict.outcome == Outcome::Short,
            explanation,
        });
    }

    /// Stores the report if it has changed or grown old. `store` is `None` while the cluster cannot be read.
    pub(crate) async fn end_round(&mut self, store: Option<&SharedMetadata>) {
        self.last_failure.clear();
        self.previous = std::mem::take(&mut self.groups);
        let Some(store) = store else { return };
        let now = self.clock.now();
        let interval = if self.has_news { WRITE_INTERVAL_MIN } else { Duration::from_millis(REFRESH_MS) };
        if self.decisions.is_empty() && self.written_at.is_some_and(|at| now < at + interval) {
            return;
        }
        // The report only informs, so one that cannot be read is replaced.
        let earlier = Report::read(store).await.ok().flatten().unwrap_or_default();
        let mut decisions = earlier.decisions;
        for decision in &self.decisions {
            if !decisions.contains(decision) {
                decisions.push(decision.clone());
            }
        }
        decisions.drain(..decisions.len().saturating_sub(DECISIONS_MAX));
        let report = Report { updated_ms: self.clock.unix_ms(), groups: self.previous.clone(), decisions };
        match report.write(store).await {
            Ok(()) => {
                self.decisions.clear();
                self.has_news = false;
                self.written_at = Some(now);
            }
            Err(error) => {
                tracing::warn!(%error, "could not store the controller's report; the next round retries")
            }
        }
    }
}

/// Iterates over the words of a sentence that are neither numbers nor units.
fn words(sentence: &str) -> impl Iterator<Item = &str> {
    sentence
        .split(' ')
        .filter(|word| word.len() > 3 && !word.starts_with(|first: char| first.is_ascii_digit()))
}
