//! Counts the bytes of clients against their quotas, and makes their connections wait.
//!
//! A debt outlasts the connections that have caused it, so a client gains nothing by connecting again.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use magnetar_broker_cluster::jobs::within;
use magnetar_broker_metadata::access::{subject_of, user_of};
use magnetar_common::rate_limiter::RateLimiter;
use magnetar_common::topic_name::NamespaceName;
use magnetar_proto_kafka::Text;
use parking_lot::Mutex;

use super::{Direction, Entity, Quotas};
use crate::close_reason::CloseReason;
use crate::context::Context;

const SECOND: Duration = Duration::from_secs(1);
/// Maximum pause after one request. It is below the timeouts of clients. The next requests make up for a longer one.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The debt above which no request is served.
const DEBT_MAX: Duration = Duration::from_secs(30);
/// Maximum wait for that. It is below the timeouts of clients, so no request is served after its client has repeated it.
const HOLD_MAX: Duration = Duration::from_secs(15);
/// Number of limiters above which those without a connection are forgotten, whatever their debts are.
const LIMITERS_MAX: usize = 1 << 16;
/// The name of the user if authentication is off.
const ANONYMOUS: &str = "ANONYMOUS";

pub(super) type Limiters = HashMap<(NamespaceName, Entity, Direction), Arc<Limiter>>;

/// The usage of the clients that share a quota.
pub(super) struct Limiter {
    rate: Mutex<RateLimiter>,
    /// The queue of the requests that wait while the debt is above [`DEBT_MAX`].
    held: tokio::sync::Mutex<()>,
}

impl Limiter {
    /// Returns the time after which the bytes so far would be within the quota.
    fn debt(&self, now: Duration) -> Duration {
        self.rate.lock().spend(0, now)
    }
}

impl Quotas {
    fn limiter(&self, context: &Context, client: &str, direction: Direction) -> Option<Arc<Limiter>> {
        let caller = context.session.caller();
        let subject = subject_of(caller).filter(|subject| self.names_user(&context.namespace, subject));
        let user = subject.or(user_of(caller)).or(caller.principal()).unwrap_or(ANONYMOUS);
        let (rate, sharers) = self.rate_of(&context.namespace, user, client, direction)?;
        let now = context.service.clock.now();
        let mut limiters = self.limiters.lock();
        if limiters.len() == limiters.capacity() {
            let keeps_debts = limiters.len() < LIMITERS_MAX;
            limiters.retain(|_, limiter| {
                Arc::strong_count(limiter) > 1 || (keeps_debts && !limiter.debt(now).is_zero())
            });
        }
        let new =
            || Limiter { rate: Mutex::new(RateLimiter::new(rate, SECOND, SECOND)), held: Default::default() };
        let limiter = limiters
            .entry((context.namespace.clone(), sharers, direction))
            .or_insert_with(|| Arc::new(new()));
        limiter.rate.lock().set_limit(rate, now);
        Some(Arc::clone(limiter))
    }
}

/// The quotas of one connection. The client id of its first request counts for all.
#[derive(Default)]
pub(crate) struct ClientQuotas {
    /// The count of changes at which the limiters were looked up.
    changes: u64,
    client: Option<String>,
    limiters: [Option<Arc<Limiter>>; 2],
    /// Whether the connection has had a request in each direction, after which it has paused as far as necessary.
    has_spent: [bool; 2],
}

impl ClientQuotas {
    fn current(&mut self, context: &Context, client: &Text, direction: Direction) -> Option<&Arc<Limiter>> {
        let quotas = &context.handler.quotas;
        let changes = quotas.changes.load(Ordering::Acquire);
        if changes != self.changes {
            let client = self.client.get_or_insert_with(|| client.to_string());
            self.limiters = [Direction::Produce, Direction::Fetch]
                .map(|direction| quotas.limiter(context, client, direction));
            self.changes = changes;
        }
        self.limiters[direction as usize].as_ref()
    }

    fn debt(&mut self, context: &Context, client: &Text, direction: Direction) -> Duration {
        let limiter = self.current(context, client, direction);
        limiter.map_or(Duration::ZERO, |limiter| limiter.debt(context.service.clock.now()))
    }

    /// Returns whether a request must pass [`Self::wait`] before it is served.
    pub(crate) fn must_wait(&mut self, context: &Context, client: &Text, direction: Direction) -> bool {
        let tolerated = if self.has_spent[direction as usize] { DEBT_MAX } else { Duration::ZERO };
        self.debt(context, client, direction) > tolerated
    }

    /// Takes the pause that an earlier connection may have skipped, and waits while the debt is too large. A request without
    /// a response waits for any time, because its client would not repeat it.
    pub(crate) async fn wait(
        &mut self,
        context: &Context,
        client: &Text,
        direction: Direction,
        has_response: bool,
    ) -> Result<(), CloseReason> {
        let clock = &context.service.clock;
        if !self.has_spent[direction as usize] {
            clock.sleep(self.debt(context, client, direction).min(PAUSE_MAX)).await;
        }
        let Some(limiter) = self.current(context, client, direction).cloned() else { return Ok(()) };
        let paid = async {
            let _first = limiter.held.lock().await;
            // The steps are short, because the quota may be raised or removed.
            while self.debt(context, client, direction) > DEBT_MAX {
                clock.sleep(SECOND / 10).await;
            }
        };
        if !has_response {
            paid.await;
            return Ok(());
        }
        let reason = "the client is too far above its quota; it is served again once its rate is within it";
        within(clock, HOLD_MAX, paid).await.ok_or_else(|| CloseReason::Rejected(reason.into()))
    }

    /// Counts the bytes of a request or a response, and returns the time for which the connection must then pause.
    pub(crate) fn spend(
        &mut self,
        context: &Context,
        client: &Text,
        direction: Direction,
        bytes: usize,
    ) -> Duration {
        self.has_spent[direction as usize] = true;
        let Some(limiter) = self.current(context, client, direction) else { return Duration::ZERO };
        limiter.rate.lock().spend(bytes as u64, context.service.clock.now()).min(PAUSE_MAX)
    }
}
