//! Tells a broker that has lost the metadata store whether other brokers still have it.
//!
//! The request handlers cannot wait, so a question starts a read in the background, and the broker asks again.

use std::sync::Arc;
use std::time::Duration;

use magnetar_common::bookie_check::{CheckReply, Question};
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::SharedMetadata;
use parking_lot::Mutex;

/// Time after which the metadata store counts as unavailable.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Age from which a listing is read again, and the age from which it is no longer reported.
const REFRESH_AGE: Duration = Duration::from_millis(500);
const AGE_MAX: Duration = Duration::from_secs(3);
/// Two registrations are enough to find one that is not the asker's.
const BROKERS_LISTED: usize = 2;

pub(crate) struct Witness {
    metadata: SharedMetadata,
    clock: SharedClock,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_reading: bool,
    read_at: Option<Duration>,
    /// The ids of some registered brokers. The list is empty if the read has failed.
    brokers: Vec<String>,
}

impl Witness {
    pub(crate) fn new(metadata: SharedMetadata, clock: SharedClock) -> Arc<Self> {
        Arc::new(Witness { metadata, clock, state: Mutex::default() })
    }

    pub(super) fn answer(self: &Arc<Self>, question: Question) -> CheckReply {
        let mut state = self.state.lock();
        let age = state.read_at.map_or(Duration::MAX, |at| self.clock.now().saturating_sub(at));
        if age >= REFRESH_AGE && !std::mem::replace(&mut state.is_reading, true) {
            tokio::spawn(Arc::clone(self).read());
        }
        if age >= AGE_MAX {
            CheckReply::Pending
        } else if state.brokers.iter().any(|broker| !question.is_from(broker)) {
            CheckReply::AnotherBroker
        } else {
            CheckReply::NoOtherBroker
        }
    }

    async fn read(self: Arc<Self>) {
        let prefix = format!("{}/", layout::BROKERS);
        let found = tokio::select! {
            biased;
            found = self.metadata.scan(&prefix, None, BROKERS_LISTED) => found.unwrap_or_default(),
            () = self.clock.sleep(READ_TIMEOUT) => Vec::new(),
        };
        let brokers =
            found.iter().filter_map(|(key, _)| key.strip_prefix(&prefix)).map(str::to_owned).collect();
        *self.state.lock() = State { is_reading: false, read_at: Some(self.clock.now()), brokers };
    }
}
