//! Builds a request for each of RocketMQ's request codes and gRPC methods.

use magnetar_broker_rocketmq::{GRPC_METHODS, REQUEST_CODES};
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::grpc as api;
use serde_json::json;

use super::Requests;
use crate::conformance::belongings::OBJECT;
use crate::conformance::driver::{Driver, Failure, split_topic};
use crate::conformance::grpc::{Grpc, frame, resource};
use crate::conformance::rocketmq::RocketMq;
use crate::conformance::site::TestBroker;

impl Requests for RocketMq {
    type Type = i32;

    async fn types(_: &TestBroker) -> Vec<i32> {
        REQUEST_CODES.to_vec()
    }

    /// A handler ignores the fields that it does not know, so one request with all of them fits every code.
    async fn send_without_permission(&mut self, code: &i32, topic: &str) {
        let (_, name) = split_topic(topic);
        let groups = json!([{ "groupName": OBJECT }]);
        let body = json!({
            "clientID": "c", "clientId": "c", "producerDataSet": groups, "consumerDataSet": groups, "topic": name,
            "groupName": OBJECT, "consumerGroup": OBJECT, "mode": "POP", "subscriptionData": { "topic": name },
            "mqSet": [{ "topic": name, "brokerName": "magnetar", "queueId": 0 }],
        });
        let mut command =
            Command::new(*code).with("b", name).with("originTopic", name).with_body(body.to_string());
        for field in ["consumerGroup", "producerGroup", "group", "groupName", "clientId", "key"] {
            command = command.with(field, OBJECT);
        }
        for field in ["offset", "queueOffset", "commitOffset", "timestamp", "readQueueNums", "writeQueueNums"]
        {
            command = command.with(field, 1);
        }
        assert_eq!(self.call(command, topic).await, Err(Failure::Forbidden), "request {code}");
    }
}

impl Requests for Grpc {
    type Type = &'static str;

    async fn types(_: &TestBroker) -> Vec<&'static str> {
        GRPC_METHODS.to_vec()
    }

    async fn send_without_permission(&mut self, method: &&'static str, name: &str) {
        let topic = resource(split_topic(name).1);
        let group = resource(OBJECT);
        let receipt = "0 0 1".to_owned();
        let request = match *method {
            "SendMessage" => self.encode_publish(name, "intrusion"),
            "ReceiveMessage" => self.encode_receive(name, 0),
            "Telemetry" => return assert_eq!(self.open_telemetry(name).await, Err(Failure::Forbidden)),
            "QueryRoute" => frame(&api::RouteRequest { topic, endpoints: None }),
            "QueryAssignment" => frame(&api::AssignmentRequest { topic, group, endpoints: None }),
            "AckMessage" => frame(&api::AckRequest {
                topic,
                group,
                entries: vec![api::AckEntry { receipt, ..Default::default() }],
            }),
            "ChangeInvisibleDuration" => {
                frame(&api::HideRequest { topic, group, receipt, invisible_for: None })
            }
            "ForwardMessageToDeadLetterQueue" => frame(&api::DeadLetterRequest { topic, group, receipt }),
            "EndTransaction" => frame(&api::EndTransactionRequest {
                topic,
                transaction_id: "0:0".into(),
                resolution: api::resolution::COMMIT,
                ..Default::default()
            }),
            "RecallMessage" => frame(&api::RecallRequest { topic, handle: "0:0".into() }),
            "Heartbeat" | "NotifyClientTermination" => frame(&api::Empty {}),
            unknown => panic!("the conformance suite has no request for the method {unknown}"),
        };
        assert_eq!(self.call(method, name, request).await, Err(Failure::Forbidden), "{method}");
    }
}
