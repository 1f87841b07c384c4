//! Draws a cluster's object store, with the offloading, the backups and the outages that involve it.

use std::time::Duration;

use super::Generator;
use crate::plan::{Action, Fault, Operation, Stage, StorePlan};

const SMALL_CACHE_BYTES: usize = 64 << 10;

impl Generator {
    pub(super) fn add_object_store(&mut self) {
        if !self.dice.percent(40) {
            return;
        }
        let latency = self.dice.pick(&[1, 20, 100].map(Duration::from_millis));
        let cache_bytes = self.dice.pick(&[SMALL_CACHE_BYTES, 16 << 20]);
        self.plan.cluster.store = Some(StorePlan {
            // With a small cache, each message can take several requests, and a backlog would not drain in time.
            latency: if cache_bytes == SMALL_CACHE_BYTES {
                latency.min(Duration::from_millis(20))
            } else {
                latency
            },
            cache_bytes,
            upload_bytes_per_second: self.dice.pick(&[0, 0, 1 << 20]),
            accepts_offloading: true,
        });
        for topic in 0..self.plan.topics.len() {
            if self.dice.percent(80) {
                let operation =
                    Operation::Offload { deletion_lag: self.dice.millis(0..=self.dice.pick(&[0, 10_000])) };
                self.add(Stage::Turbulence, self.any_time() / 4, Action::Operate { topic, operation });
            }
            for _ in 0..self.dice.pick(&[0, 0, 1, 2]) {
                self.add(
                    Stage::Turbulence,
                    self.any_time(),
                    Action::Operate { topic, operation: Operation::BackUp },
                );
            }
        }
        for _ in 0..self.dice.pick(&[0, 1, 3]) {
            let duration = self.dice.millis(0..=self.dice.pick(&[500, 25_000]));
            let fault = if self.dice.percent(30) {
                Fault::SilenceStore { duration }
            } else {
                Fault::StoreOutage { applies_writes: self.dice.percent(50), duration }
            };
            self.add(Stage::Turbulence, self.any_time(), Action::Inject(fault));
        }
        if self.dice.percent(40) && self.plan.topics.iter().all(|topic| !topic.expires_subscriptions) {
            let topic = self.dice.index(self.plan.topics.len());
            self.add(Stage::Idleness, Duration::ZERO, Action::Restore { topic });
        }
    }
}
