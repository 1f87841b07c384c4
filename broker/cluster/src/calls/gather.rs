//! Sends one call to many brokers, and reports each one that gives no answer.

use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Answer, Call, Calls};
use crate::balance::BrokerRecord;

const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const BROKERS_AT_A_TIME: usize = 64;

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Gathered{T}")]
pub struct Gathered<T> {
    pub items: Vec<T>,
    /// The HTTP URLs of the brokers whose items are missing.
    pub unreachable: Vec<String>,
}

impl Calls {
    pub fn other_brokers(&self) -> Vec<BrokerRecord> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        Vec::from_iter(
            cluster.directory().now().values().filter(|broker| broker.broker_id != cluster.id()).cloned(),
        )
    }

    /// Yields each broker with its answer, in the order in which they arrive.
    pub fn call_each<'a, R: Send + 'a>(
        &'a self,
        brokers: Vec<BrokerRecord>,
        call: &'a Call<R>,
    ) -> BoxStream<'a, (BrokerRecord, Answer<R>)> {
        let ask = move |broker: BrokerRecord| async move {
            let answer = self.call(&broker.addresses(), call).await;
            (broker, answer)
        };
        stream::iter(brokers).map(ask).buffer_unordered(BROKERS_AT_A_TIME).boxed()
    }

    /// Adds the lists of the other brokers to this broker's own.
    pub async fn gather<T: Send>(&self, own: Vec<T>, call: Call<Vec<T>>) -> Gathered<T> {
        let call = call.within(LIST_TIMEOUT);
        let mut answers: Vec<_> = self.call_each(self.other_brokers(), &call).collect().await;
        answers.sort_by(|(one, _), (other, _)| one.broker_id.cmp(&other.broker_id));
        let mut all = Gathered { items: own, unreachable: Vec::new() };
        for (broker, answer) in answers {
            match answer {
                Answer::Present(items) => all.items.extend(items),
                _ => all.unreachable.push(broker.web_service_url),
            }
        }
        all
    }
}
