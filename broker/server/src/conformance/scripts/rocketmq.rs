//! Scripts RocketMQ's pops, retries, dead letters and held messages.

use std::time::Duration;

use magnetar_broker_core::scheduler::Log;
use magnetar_broker_topic::{SeekTarget, StartPosition};
use magnetar_proto_rocketmq::codes::{request, response};
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::message::{Message, Place, system_flag};
use serde_json::{Value, json};

use super::unload;
use crate::conformance::driver::text;
use crate::conformance::rocketmq::RocketMq;
use crate::conformance::site::{ACME, TestBroker};

const DEAD_LETTERS: &str = "acme/shop/%DLQ%g";

struct Script {
    site: TestBroker,
    client: RocketMq,
}

fn bodies(messages: &[(Place, Message)]) -> Vec<String> {
    messages.iter().map(|(_, message)| text(&message.body)).collect()
}

impl Script {
    async fn start() -> Script {
        let site = TestBroker::start().await;
        Script { client: site.client("acme").await, site }
    }

    async fn call(&mut self, command: Command, topic: &str) -> Command {
        let command = command.with("consumerGroup", "g").with("maxMsgNums", 32);
        let exchange = self.site.while_time_passes(self.client.exchange(command, topic));
        tokio::time::timeout(Duration::from_secs(60), exchange).await.expect("a response")
    }

    async fn send(&mut self, body: &str, properties: &str) -> Command {
        let send = Command::new(request::SEND).with("properties", properties).with_body(body.to_owned());
        let receipt = self.call(send, ACME).await;
        assert_eq!(receipt.code, response::SUCCESS, "{receipt:?}");
        receipt
    }

    /// Pops with an invisible time of 1,000 s, and returns each body with its number of retries.
    async fn pop(&mut self, filter: &str) -> Vec<(String, u32)> {
        let pop = Command::new(request::POP)
            .with("invisibleTime", 1_000_000)
            .with("initMode", 0)
            .with("exp", filter);
        let popped = self.call(pop, ACME).await;
        assert!(matches!(popped.code, response::SUCCESS | response::POLLING_TIMEOUT), "{popped:?}");
        let messages = Message::decode_all(popped.body).unwrap();
        messages.iter().map(|(_, message)| (text(&message.body), message.retries)).collect()
    }

    async fn pull(&mut self, topic: &str) -> Vec<(Place, Message)> {
        let pull = Command::new(request::PULL).with("queueOffset", 0).with("sysFlag", 4);
        Message::decode_all(self.call(pull, topic).await.body).unwrap()
    }

    /// Lets time pass until a topic has `count` messages.
    async fn await_messages(&mut self, topic: &str, count: usize) -> Vec<(Place, Message)> {
        for _ in 0..10_000 {
            let messages = self.pull(topic).await;
            if messages.len() >= count {
                return messages;
            }
            self.site.pass_seconds(1).await;
        }
        panic!("{topic} has fewer than {count} messages");
    }

    /// Waits until a holding log has released everything.
    async fn await_releases(&self, log: Log) {
        let name = log.topic(&"acme/shop".parse().unwrap());
        let released = async {
            loop {
                if let Some(topic) = self.site.broker.service().topics.get(&name)
                    && topic.stats().await.is_ok_and(|stats| stats.subscriptions["rocketmq"].msg_backlog == 0)
                {
                    return;
                }
                tokio::task::yield_now().await;
            }
        };
        self.site.while_time_passes(released).await;
    }
}

#[tokio::test]
async fn a_popped_message_keeps_its_invisible_time_and_its_attempts_across_a_move() {
    let mut script = Script::start().await;
    for (body, tag) in [("done", "a"), ("failing", "a"), ("unwanted", "b")] {
        script.send(body, &format!("TAGS\u{1}{tag}")).await;
    }
    assert_eq!(script.pop("a").await, [("done".into(), 0), ("failing".into(), 0)]);
    unload(&script.site, ACME).await;
    assert_eq!(script.pop("*").await, []);
    let acknowledged = script.call(Command::new(request::ACKNOWLEDGE).with("offset", 0), ACME).await;
    assert_eq!(acknowledged.code, response::SUCCESS);
    for retries in 1..3 {
        script.site.pass_seconds(1_001).await;
        assert_eq!(script.pop("*").await, [("failing".into(), retries)]);
        unload(&script.site, ACME).await;
    }
    script.site.stop().await;
}

#[tokio::test]
async fn a_dead_letter_policy_limits_pops_and_retries_and_their_dead_letters_can_be_replayed() {
    let mut script = Script::start().await;
    let policy = json!({ "maxRedeliverCount": 0 });
    script.site.admin("POST", "namespaces/acme/shop/deadLetterPolicy", policy).await;
    script.send("popped", "").await;
    assert_eq!(script.pop("*").await, [("popped".into(), 0)]);
    script.call(Command::new(request::HIDE).with("offset", 0).with("invisibleTime", 0), ACME).await;
    script.await_messages(DEAD_LETTERS, 1).await;
    script.send("pulled", "").await;
    let back =
        Command::new(request::SEND_BACK).with("group", "g").with("originTopic", "orders").with("offset", 1);
    script.call(back.with("delayLevel", 0).with("maxReconsumeTimes", 16), ACME).await;
    let letters = script.pull(DEAD_LETTERS).await;
    assert_eq!(bodies(&letters), ["popped", "pulled"]);
    assert!(letters.iter().all(|(_, letter)| letter.retries == 1));

    let path = "persistent/acme/shop/%25DLQ%25g";
    script
        .site
        .admin("PUT", &format!("{path}/subscription/operator"), json!({ "ledgerId": -1, "entryId": -1 }))
        .await;
    script.site.admin("POST", &format!("{path}/subscription/operator/replayDeadLetters"), Value::Null).await;
    let all = script.await_messages(ACME, 4).await;
    assert_eq!(bodies(&all), ["popped", "pulled", "popped", "pulled"]);
    assert!(
        all.iter().all(|(_, message)| message.retries == 0 && message.properties.get("MSG_REGION").is_some())
    );
    script.site.stop().await;
}

#[tokio::test]
async fn a_release_that_is_repeated_after_a_crash_stores_nothing_twice() {
    let mut script = Script::start().await;
    for body in ["one", "two", "three"] {
        script.send(body, "DELAY\u{1}2").await;
    }
    script.await_messages(ACME, 3).await;
    script.await_releases(Log::Delayed).await;
    // A crash before the acknowledgements leaves the log in this state, and the queue's owner knows nothing of the releases.
    let log = Log::Delayed.topic(&"acme/shop".parse().unwrap());
    let topic = script.site.broker.service().topics.get(&log).unwrap();
    unload(&script.site, ACME).await;
    topic.reset_cursor("rocketmq", SeekTarget::Id(StartPosition::Earliest)).await.unwrap();
    script.send("four", "DELAY\u{1}2").await;
    script.await_releases(Log::Delayed).await;
    assert_eq!(bodies(&script.pull(ACME).await), ["one", "two", "three", "four"]);
    script.site.stop().await;
}

#[tokio::test]
async fn delayed_messages_keep_their_order_while_their_queue_refuses_them() {
    let mut script = Script::start().await;
    let expected = Vec::from_iter((0..20).map(|number| number.to_string()));
    for body in &expected {
        script.send(body, "TIMER_DELAY_SEC\u{1}500").await;
    }
    let setting = "namespaces/acme/shop/encryptionRequired";
    script.site.admin("POST", setting, json!(true)).await;
    script.site.pass_seconds(600).await;
    assert_eq!(bodies(&script.pull(ACME).await), [""; 0]);
    script.site.admin("POST", setting, json!(false)).await;
    assert_eq!(bodies(&script.await_messages(ACME, expected.len()).await), expected);
    script.site.stop().await;
}

#[tokio::test]
async fn only_the_first_decision_about_a_half_message_counts() {
    let mut script = Script::start().await;
    let heartbeat = json!({ "clientID": "c", "producerDataSet": [{ "groupName": "p" }] });
    script.call(Command::new(request::HEARTBEAT).with_body(heartbeat.to_string()), ACME).await;
    let half = Command::new(request::SEND).with("sysFlag", system_flag::HALF).with("producerGroup", "p");
    script.call(half.with("properties", "TRAN_MSG\u{1}true").with_body("half"), ACME).await;
    script.site.pass_seconds(30).await;
    let asked = script.client.next(|command| command.code == request::CHECK_BACK && !command.is_response());
    let asked = script.site.while_time_passes(asked).await.unwrap();
    for outcome in [system_flag::COMMITTED, system_flag::COMMITTED, system_flag::ROLLED_BACK] {
        let decision = Command { fields: asked.fields.clone(), ..Command::new(request::END_TRANSACTION) };
        assert_eq!(
            script.call(decision.with("commitOrRollback", outcome), ACME).await.code,
            response::SUCCESS
        );
    }
    assert_eq!(bodies(&script.pull(ACME).await), ["half"]);
    let errors = script.site.broker.service().meters.errors();
    assert!(format!("{errors:?}").contains("ContradictingOutcome"), "{errors:?}");
    script.site.stop().await;
}

#[tokio::test]
async fn a_reset_replays_what_a_popping_group_holds_or_has_acknowledged_and_voids_its_receipts() {
    let mut script = Script::start().await;
    for body in ["held", "done"] {
        script.send(body, "").await;
    }
    let all = [("held".to_owned(), 0), ("done".to_owned(), 0)];
    assert_eq!(script.pop("*").await, all);
    script.call(Command::new(request::ACKNOWLEDGE).with("offset", 1), ACME).await;
    let reset = |group: &str| Command::new(request::RESET_OFFSETS).with("group", group).with("timestamp", 0);
    assert_ne!(script.call(reset("mistyped"), ACME).await.code, response::SUCCESS);
    assert_eq!(script.call(reset("g"), ACME).await.code, response::SUCCESS);
    script.call(Command::new(request::HIDE).with("offset", 0).with("invisibleTime", 1_000_000), ACME).await;
    script.call(Command::new(request::ACKNOWLEDGE).with("offset", 0), ACME).await;
    assert_eq!(script.pop("*").await, all);
    script.site.stop().await;
}

#[tokio::test]
async fn a_search_by_time_goes_by_the_time_of_storage_and_not_by_the_born_time() {
    let mut script = Script::start().await;
    script.send("earlier", "").await;
    script.site.pass_seconds(60).await;
    let since_ms = script.site.broker.service().clock.unix_ms();
    script.call(Command::new(request::SEND).with("bornTimestamp", 1).with_body("born long ago"), ACME).await;
    let found = script.call(Command::new(request::OFFSET_BY_TIME).with("timestamp", since_ms), ACME).await;
    assert_eq!(found.field("offset"), Some("1"));
    script.site.stop().await;
}
