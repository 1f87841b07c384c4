//! Provides a resettable timer for a task's next deadline.

use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_common::clock::SharedClock;

/// A timer for one optional deadline. No sleep is registered while there is no deadline.
pub struct Timer {
    clock: SharedClock,
    armed: Option<(Duration, BoxFuture<'static, ()>)>,
}

impl Timer {
    pub fn new(clock: SharedClock) -> Self {
        Timer { clock, armed: None }
    }

    pub fn set(&mut self, deadline: Option<Duration>) {
        match (deadline, &self.armed) {
            (None, _) => self.armed = None,
            (Some(at), Some((armed, _))) if *armed == at => {}
            (Some(at), _) => {
                let wait = at.saturating_sub(self.clock.now());
                self.armed = Some((at, self.clock.sleep(wait)));
            }
        }
    }

    pub async fn expired(&mut self) {
        match &mut self.armed {
            Some((_, sleep)) => sleep.await,
            None => std::future::pending().await,
        }
        self.armed = None;
    }
}
