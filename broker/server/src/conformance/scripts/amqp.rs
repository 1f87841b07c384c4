//! Scripts AMQP's queues: their options, their dead letters and their moves.

use magnetar_proto_amqp::frame::Frame;
use magnetar_proto_amqp::{Method, Table, Value, basic, queue, table};

use super::unload;
use crate::conformance::amqp::{Amqp, put};
use crate::conformance::driver::{Driver, Transport, text};
use crate::conformance::site::{ACME, TestBroker, within_timeout};

struct Script {
    site: TestBroker,
    client: Amqp,
}

/// A message that the client holds.
#[derive(Debug, PartialEq)]
struct Got {
    body: String,
    is_redelivered: bool,
}

fn got(body: &str, is_redelivered: bool) -> Option<Got> {
    Some(Got { body: body.into(), is_redelivered })
}

impl Script {
    /// Declares the queue `work` with these arguments, whose dead letters go to the queue `orders`.
    async fn start(numbers: &[(&str, i64)]) -> Script {
        let site = TestBroker::start().await;
        let mut client: Amqp = site.producer("acme", ACME).await;
        let mut arguments = Table::default();
        arguments.insert("x-dead-letter-exchange".into(), table::text(""));
        arguments.insert("x-dead-letter-routing-key".into(), table::text("orders"));
        for (name, number) in numbers {
            arguments.insert((*name).into(), Value::LongLongInt(*number));
        }
        let declare = queue::Declare { queue: "work".into(), durable: true, arguments, ..Default::default() };
        client.call(Method::Queue(queue::AMQPMethod::Declare(declare))).await.unwrap();
        Script { site, client }
    }

    fn send(&mut self, method: basic::AMQPMethod) {
        let mut out = Vec::new();
        put(&mut out, self.client.channel, &Method::Basic(method));
        self.client.wire().send(&out);
    }

    async fn publish(&mut self, bodies: &[&str]) {
        for body in bodies {
            self.client.publish("acme/shop/work", body).await.unwrap();
        }
    }

    /// Gets a message. The channel numbers its messages from 1.
    async fn get(&mut self, queue: &str) -> Option<Got> {
        self.send(basic::AMQPMethod::Get(basic::Get { queue: queue.into(), no_ack: false }));
        let answer = self.client.find(|frame| match frame {
            Frame::Method(_, Method::Basic(basic::AMQPMethod::GetOk(ok))) => Some(Some(ok.redelivered)),
            Frame::Method(_, Method::Basic(basic::AMQPMethod::GetEmpty(_))) => Some(None),
            _ => None,
        });
        let is_redelivered = self.site.while_time_passes(answer).await.unwrap()?;
        let body =
            self.client.find(|frame| if let Frame::Body(body) = frame { Some(text(&body)) } else { None });
        Some(Got { body: body.await.unwrap(), is_redelivered })
    }

    async fn next_dead_letter(&mut self) -> String {
        loop {
            if let Some(letter) = self.get("orders").await {
                return letter.body;
            }
        }
    }
}

#[tokio::test]
async fn a_held_message_stays_with_its_client_across_a_move_and_its_acknowledgement_counts() {
    within_timeout(async {
        let mut script = Script::start(&[]).await;
        script.publish(&["acknowledged", "requeued", "waiting"]).await;
        assert_eq!(
            [script.get("work").await, script.get("work").await],
            [got("acknowledged", false), got("requeued", false)]
        );
        unload(&script.site, "acme/shop/work").await;
        assert_eq!([script.get("work").await, script.get("work").await], [got("waiting", false), None]);
        script.send(basic::AMQPMethod::Ack(basic::Ack { delivery_tag: 1, multiple: false }));
        script.send(basic::AMQPMethod::Nack(basic::Nack { delivery_tag: 2, multiple: true, requeue: true }));
        assert_eq!([script.get("work").await, script.get("work").await], [got("requeued", true), None]);
        script.site.stop().await;
    })
    .await;
}

#[tokio::test]
async fn dropped_rejected_and_expired_messages_become_dead_letters_in_that_order() {
    within_timeout(async {
        let mut script = Script::start(&[("x-max-length", 2), ("x-message-ttl", 500_000)]).await;
        script.publish(&["dropped", "rejected", "expired"]).await;
        assert_eq!(script.get("work").await, got("rejected", false));
        script.send(basic::AMQPMethod::Reject(basic::Reject { delivery_tag: 1, requeue: false }));
        assert_eq!(
            [script.next_dead_letter().await, script.next_dead_letter().await],
            ["dropped", "rejected"]
        );
        assert_eq!(script.get("orders").await, None);
        script.site.pass_seconds(500).await;
        assert_eq!(script.next_dead_letter().await, "expired");
        script.site.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_queue_that_expires_together_with_its_messages_stores_their_dead_letters_first() {
    within_timeout(async {
        let mut script = Script::start(&[("x-expires", 100_000), ("x-message-ttl", 100_000)]).await;
        script.publish(&["one", "two"]).await;
        script.site.pass_seconds(100).await;
        assert_eq!([script.next_dead_letter().await, script.next_dead_letter().await], ["one", "two"]);
        script.site.stop().await;
    })
    .await;
}
