//! Runs the hashing of passwords on one core, at which the tenants take turns.

use std::sync::Arc;

use magnetar_common::identity::Rejected;
use tokio::sync::Semaphore;

use crate::keyed_locks::KeyedLocks;

/// The user for whom a password is hashed. Unknown users share the empty tenant.
#[derive(Clone, Copy)]
pub(super) struct Turn<'a> {
    pub(super) tenant: &'a str,
    pub(super) user: &'a str,
}

/// Each queue is served in order. A user has one place in its tenant's queue, and a tenant one in the broker's, so any
/// number of attempts delays another user or tenant by one hash.
pub(super) struct Hashing {
    users: KeyedLocks<String, ()>,
    tenants: KeyedLocks<String, ()>,
    core: Arc<Semaphore>,
}

impl Default for Hashing {
    fn default() -> Self {
        Hashing {
            users: KeyedLocks::default(),
            tenants: KeyedLocks::default(),
            core: Arc::new(Semaphore::new(1)),
        }
    }
}

impl Hashing {
    /// Runs `work` on a blocking thread, unless `known` has the result before the user's turn or when it begins. The work
    /// keeps the core until it ends, even if the caller is cancelled.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        turn: Turn<'_>,
        known: impl Fn() -> Option<T>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Rejected> {
        if let Some(result) = known() {
            return Ok(result);
        }
        let _user = self.users.lock(&turn.user.to_owned()).await;
        // A user often opens many connections at once.
        if let Some(result) = known() {
            return Ok(result);
        }
        let _tenant = self.tenants.lock(&turn.tenant.to_owned()).await;
        let permit = Arc::clone(&self.core).acquire_owned().await;
        let done = magnetar_common::runtime::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        done.await.map_err(|_| Rejected::Unavailable("the check was interrupted"))
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn many_attempts_delay_another_user_or_tenant_by_few_hashes() {
        let hashing = Hashing::default();
        let order = Arc::new(Mutex::new(Vec::new()));
        let hash = |(tenant, user): (&'static str, String)| {
            let order = Arc::clone(&order);
            let hashing = &hashing;
            async move {
                let name = user.clone();
                hashing.run(Turn { tenant, user: &user }, || None, move || order.lock().push(name)).await
            }
        };
        let of_one_user = (0..10).map(|_| ("acme", "stale".to_owned()));
        let of_many_users = (0..10).map(|number| ("beta", number.to_string()));
        let others = [("acme", "colleague".to_owned()), ("gamma", "neighbour".to_owned())];
        // All attempts queue up before the first one is hashed.
        let core = hashing.core.acquire().await.unwrap();
        let all = futures::future::join_all(of_one_user.chain(of_many_users).chain(others).map(hash));
        tokio::join!(biased; all, async { drop(core) });
        let order = order.lock();
        assert!(
            ["colleague", "neighbour"].iter().all(|user| order[..5].contains(&(*user).into())),
            "{order:?}"
        );
    }
}
