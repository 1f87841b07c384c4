//! Tests the rules of the accounts.

use std::pin::pin;

use futures::FutureExt;
use serde_json::json;

use super::*;

const MEMORY: usize = 64 << 20;
const PURPOSE: Purpose = Purpose::Responses;

#[test]
fn one_account_cannot_exhaust_another_however_much_it_holds() {
    let accounts = Accounts::new(MEMORY);
    let greedy = accounts.of_tenant("a");
    let _charges = Purpose::ALL.map(|purpose| greedy.charge(purpose, MEMORY));
    for purpose in Purpose::ALL {
        assert!(greedy.try_charge(purpose, 1).is_err(), "{purpose:?}");
        assert!(
            accounts.of_tenant("b").try_charge(purpose, accounts.share(purpose) / 2).is_ok(),
            "{purpose:?}"
        );
        assert!(accounts.of_role(Some("a")).try_charge(purpose, 1_000).is_ok(), "{purpose:?}");
    }
}

#[test]
fn a_full_pool_leaves_each_account_its_guaranteed_amount() {
    let accounts = Accounts::new(MEMORY);
    let _charges = ["a", "b"].map(|tenant| accounts.of_tenant(tenant).charge(PURPOSE, MEMORY));
    let third = accounts.of_tenant("c");
    assert!(third.try_charge(PURPOSE, 100 << 10).is_ok());
    assert!(third.try_charge(PURPOSE, 1 << 20).is_err());
    assert!(third.try_charge(Purpose::Queues, 1 << 20).is_ok());
}

#[test]
fn the_purposes_together_stay_within_the_memory_of_the_process() {
    let accounts = Accounts::new(MEMORY);
    let mut charges = Vec::new();
    for purpose in Purpose::ALL.into_iter().filter(|purpose| *purpose != Purpose::Topics) {
        for tenant in ["a", "b", "c", "d"] {
            while let Ok(charge) = accounts.of_tenant(tenant).try_charge(purpose, 64 << 10) {
                charges.push(charge);
            }
        }
    }
    assert!((MEMORY / 2..MEMORY).contains(&charges.iter().map(Charge::bytes).sum()));
    drop(charges);
    assert!(accounts.all().is_empty() && !accounts.is_full(PURPOSE));
}

#[tokio::test]
async fn a_waiting_account_continues_when_it_or_another_one_releases_memory() {
    for releasing in 0..3 {
        let accounts = Accounts::new(MEMORY);
        let half = accounts.limit(PURPOSE) / 2;
        let amounts = [("waiting", 1 << 20), ("a", half), ("b", half - (1 << 20))];
        let mut charges = amounts.map(|(tenant, bytes)| accounts.of_tenant(tenant).charge(PURPOSE, bytes));
        let account = accounts.of_tenant("waiting");
        let mut waiting = pin!(account.wait_for_room(PURPOSE));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        charges[releasing].subtract(1);
        assert_eq!(waiting.now_or_never(), Some(()));
    }
}

#[test]
fn a_tenant_has_the_lower_of_its_own_limit_and_that_of_the_cluster() {
    let accounts = Accounts::new(MEMORY);
    let allowed = |tenant: &str| {
        let account = accounts.of_tenant(tenant);
        Vec::from_iter(std::iter::from_fn(|| account.try_count(Limit::Queues, 1).ok())).len()
    };
    accounts.change_limits(|limits| {
        limits.set_default(Limit::Queues, 3);
        limits.set_tenant("high", &json!({ "maxQueuesPerTenant": 9 }));
        limits.set_tenant("low", &json!({ "maxQueuesPerTenant": 1 }));
    });
    assert_eq!(["high", "low", "other"].map(allowed), [9, 1, 3]);
    accounts.change_limits(|limits| limits.set_cluster(&json!({ "maxQueuesPerTenant": 5 })));
    assert_eq!(["high", "low", "other"].map(allowed), [5, 1, 5]);
}

#[tokio::test]
async fn a_tenant_gets_the_same_number_of_turns_however_many_tasks_it_has() {
    let accounts = Accounts::new(MEMORY);
    let slices_of_busy = Arc::new(AtomicUsize::new(0));
    for _ in 0..100 {
        let account = accounts.of_tenant("busy");
        let slices = Arc::clone(&slices_of_busy);
        tokio::spawn(async move {
            loop {
                account.next_turn().await;
                slices.fetch_add(1, Ordering::SeqCst);
            }
        });
    }
    for _ in 0..10 {
        accounts.of_tenant("other").next_turn().await;
    }
    assert!(slices_of_busy.load(Ordering::SeqCst) <= 20);
}
