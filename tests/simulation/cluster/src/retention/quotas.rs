//! Keeps a namespace at its storage quota while its topics are unloaded and a broker restarts.

use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};

use crate::clients::Context;
use crate::clients::protocols::{AnyRoute, Protocol};
use crate::clients::route::{SERVICE_TIMEOUT, Sender, expect_all};
use crate::dice::Dice;
use crate::world::{sleep, within};

const NAMESPACE: &str = "public/limited";
/// The time in which every broker learns of a quota.
const QUOTA_DELAY: Duration = Duration::from_secs(30);
const ATTEMPTS: u64 = 8;
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(45);

/// At its quota, a namespace stores no message of any protocol and loses none. It accepts them again once its quota is
/// raised.
pub(super) async fn hold_producers(context: &Context, dice: &Dice) -> usize {
    let namespace = format!("namespaces/{NAMESPACE}");
    context.demand("PUT", &namespace, &Value::Null).await;
    let routes = [Protocol::Pulsar, Protocol::Amqp, Protocol::RocketMq];
    let routes = routes.map(|protocol| AnyRoute::new(context, protocol, NAMESPACE, 0));
    for route in &routes {
        route.set_up().await;
        Sender::new(route, dice).send(0).await;
    }
    let quota = format!("{namespace}/storageQuota");
    context.demand("PUT", &format!("{namespace}/unload"), &Value::Null).await;
    context.demand("POST", &quota, &json!(1)).await;
    sleep(QUOTA_DELAY).await;
    let checks = routes.iter().map(|route| async move {
        for number in 1..=ATTEMPTS {
            let attempt = within(ATTEMPT_INTERVAL / 4, Sender::new(route, dice).attempt(number)).await;
            assert!(!matches!(attempt, Some(Ok(()))), "{} must store nothing at its quota", route.name);
            sleep(ATTEMPT_INTERVAL).await;
        }
        expect_all(route, dice, &format!("{} at its quota", route.name), [0]).await
    });
    let received: usize = join_all(Vec::from_iter(checks)).await.into_iter().sum();
    context.demand("POST", &quota, &json!(1 << 20)).await;
    for route in &routes {
        let sent = within(2 * SERVICE_TIMEOUT, Sender::new(route, dice).send(ATTEMPTS + 1)).await;
        assert!(sent.is_some(), "{} must accept messages below its quota", route.name);
    }
    received
}
