//! Tests that consumers which stop reading neither exceed the memory nor affect another tenant.

use magnetar_broker_topic::accounts::Purpose;

use super::driver::{Driver, Failure};
use super::limits::payload;
use super::site::{ACME, TestBroker, until};
use super::tenants::{Bystander, assert_all_is_released};

const READERS: usize = 48;
/// The REST API refuses a tenant more streams than this.
const READERS_MIN: usize = 16;
const MESSAGES: usize = 48;
const MESSAGE_BYTES: usize = 512 << 10;
/// Time for which the readers stall. The broker disconnects the first ones after 12 s, and then serves the next.
const STALL_SECONDS: usize = 16;

pub(super) async fn stalled_readers_stay_within_the_memory<D: Driver>() {
    let site = TestBroker::start().await;
    let mut bystander = Bystander::<D>::start(&site).await;
    let mut producer: D = site.producer("acme", ACME).await;
    for _ in 0..MESSAGES {
        assert_eq!(producer.publish(ACME, &payload(MESSAGE_BYTES)).await, Ok(()));
    }
    let mut readers = Vec::new();
    for _ in 0..READERS {
        let mut reader: D = site.client("acme").await;
        match site.while_time_passes(reader.request_backlog(ACME)).await {
            Ok(()) => readers.push(reader),
            Err(refusal) => assert!(matches!(refusal, Failure::Exhausted(_)), "{refusal:?}"),
        }
    }
    assert!(readers.len() >= READERS_MIN, "only {} readers were accepted", readers.len());
    let acme = site.broker.service().accounts.of_tenant("acme");
    until(|| acme.held(Purpose::Responses) >= MESSAGE_BYTES).await;
    for _ in 0..STALL_SECONDS {
        bystander.assert_served(&site).await;
        site.pass_seconds(1).await;
    }
    drop((producer, readers, bystander));
    assert_all_is_released(site).await;
}
