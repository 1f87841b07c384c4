//! Scripts the frames of one protocol against a whole broker whose clock stands still.

mod amqp;
mod rocketmq;

use serde_json::Value;

use super::site::TestBroker;

/// Closes a topic, as a move would. The next request loads it again.
async fn unload(site: &TestBroker, topic: &str) {
    site.admin("PUT", &format!("persistent/{topic}/unload"), Value::Null).await;
}
