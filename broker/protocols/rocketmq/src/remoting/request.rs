//! Authenticates a request, reads its fields, and passes it to its handler.

use std::str::FromStr;
use std::sync::Arc;

use magnetar_broker_core::session::Payer;
use magnetar_broker_metadata::access::audit;
use magnetar_broker_metadata::namespace::recording;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_rocketmq::codes::{request as code, response};
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::signature::{self, ACCESS_KEY, TOKEN};
use serde::de::DeserializeOwned;

use crate::access::{Claimed, Client, Door};
use crate::clients::Contact;
use crate::failure::{Failure, Kind, Outcome};
use crate::receiving::{Receiver, Turn};
use crate::{RocketMqBroker, RocketMqProtocol};

/// Maximum size of a body in JSON. Decoding it takes several times as much memory.
const JSON_BYTES_MAX: usize = 1 << 20;

/// The codes of the requests that the broker serves. A request with another code never reaches a handler, so the
/// conformance suite can rely on this list.
pub const REQUEST_CODES: &[i32] = &[
    code::SEND,
    code::SEND_SHORT,
    code::SEND_BATCH,
    code::PULL,
    code::LITE_PULL,
    code::POP,
    code::FIND_BY_ID,
    code::FIND_BY_KEY,
    code::ROUTE,
    code::CLUSTER,
    code::HEARTBEAT,
    code::LEAVE,
    code::MEMBERS,
    code::CHECK_FILTER,
    code::GET_OFFSET,
    code::STORE_OFFSET,
    code::OFFSET_BY_TIME,
    code::START_OFFSET,
    code::END_OFFSET,
    code::START_TIME,
    code::LOCK,
    code::UNLOCK,
    code::ASSIGNMENT,
    code::ACKNOWLEDGE,
    code::HIDE,
    code::SEND_BACK,
    code::END_TRANSACTION,
    code::RECALL,
    code::REPLY,
    code::REPLY_SHORT,
    code::TOPIC_LIST,
    code::TOPIC_SETTINGS,
    code::TOPIC_STATISTICS,
    code::BROKER_STATISTICS,
    code::GROUP_SETTINGS,
    code::GROUP_PROGRESS,
    code::GROUPS_OF_TOPIC,
    code::CONSUMER_CONNECTIONS,
    code::CONSUMER_STATUS,
    code::UPDATE_TOPIC,
    code::DELETE_TOPIC,
    code::UPDATE_GROUP,
    code::DELETE_GROUP,
    code::SET_CONSUME_MODE,
    code::RESET_OFFSETS,
    code::DELETE_ROUTE,
    code::PUT_NAME_SERVER_SETTING,
    code::GET_NAME_SERVER_SETTING,
    code::DELETE_NAME_SERVER_SETTING,
];

/// The state that the requests of one connection share.
pub(super) struct Shared {
    pub(super) door: Arc<Door>,
    pub(super) contact: Contact,
    pub(super) receiver: Receiver,
    /// Counts the connection among the producers, once it has sent a message.
    pub(super) producing: std::sync::OnceLock<magnetar_common::shutdown::GateGuard>,
}

pub(super) struct Response {
    pub(super) command: Command,
    pub(super) turn: Option<Turn>,
}

impl From<Command> for Response {
    fn from(command: Command) -> Self {
        Response { command, turn: None }
    }
}

pub(super) struct Request<'a> {
    pub(super) shared: &'a Shared,
    pub(super) rocketmq: &'a RocketMqBroker,
    pub(super) client: &'a Arc<Client>,
    pub(super) command: &'a Command,
}

pub(super) fn success() -> Command {
    Command::new(response::SUCCESS)
}

pub(super) fn refusal(code: i32, reason: impl ToString) -> Command {
    Command { remark: Some(reason.to_string()), ..Command::new(code) }
}

impl From<Failure> for Command {
    fn from(failure: Failure) -> Self {
        let code = match failure.kind {
            Kind::Invalid | Kind::StaleReceipt => response::ERROR,
            Kind::IllegalMessage | Kind::TooLarge => response::ILLEGAL_MESSAGE,
            Kind::InvalidFilter => response::INVALID_FILTER,
            Kind::Unauthenticated | Kind::Forbidden => response::NO_PERMISSION,
            Kind::NoTopic => response::NO_TOPIC,
            Kind::NoGroup => response::NO_GROUP,
            Kind::NotFound => response::NOT_FOUND,
            Kind::Unsupported => response::UNKNOWN_REQUEST,
            Kind::Full | Kind::Moved | Kind::Unavailable => response::NOT_AVAILABLE,
        };
        refusal(code, failure.reason)
    }
}

fn unsupported(code: i32) -> Failure {
    Kind::Unsupported.because(format_args!(
        "Magnetar does not support RocketMQ's request {code}; see the manual's page on RocketMQ"
    ))
}

fn claimed(command: &Command) -> Claimed<'_> {
    Claimed {
        access_key: command.field(ACCESS_KEY).unwrap_or_default(),
        token: command.field(TOKEN).unwrap_or_default(),
    }
}

/// Returns who is charged for receiving a large request. `head` is missing if the header itself is large.
pub(super) async fn payer(door: Arc<Door>, head: Option<Command>) -> Result<Payer, Command> {
    let head = head.unwrap_or_default();
    let client = match door.latest().filter(|_| head.fields.is_empty()) {
        Some(client) => client,
        None => {
            door.identify(claimed(&head)).await.map_err(|failure| Command::from(failure).answering(&head))?
        }
    };
    // A signature covers the body, so only an earlier request can show that the client has the secret.
    let is_proven = door.link.admitted.is_triggered();
    Ok(match head.field("topic").or(head.field("b")).and_then(|name| client.topic(name).ok()) {
        Some(topic) if is_proven && client.check_producer(&topic).await.is_ok() => {
            door.rocketmq.service.sessions.payer_of_message(&topic).await
        }
        _ => Payer::new(None, &client.caller),
    })
}

/// Handles a request, and returns its response unless it is one-way.
pub(super) async fn respond(shared: &Shared, command: Command) -> Option<Response> {
    let rocketmq = &shared.door.rocketmq;
    shared.door.name_client(|| format!("{} remoting {}", command.language, command.version));
    let outcome =
        match shared.door.admit(claimed(&command), |secret| signature::is_signed(&command, secret)).await {
            Ok(client) => Request { shared, rocketmq, client: &client, command: &command }.handle().await,
            Err(failure) => Err(failure),
        };
    let response = outcome.unwrap_or_else(|failure| {
        // Clients ask for the routes of topics and for offsets that do not exist, and expect these answers.
        if !matches!(command.code, code::ROUTE | code::GET_OFFSET)
            || !matches!(failure.kind, Kind::NoTopic | Kind::NotFound)
        {
            rocketmq.service.meters.count_error(RocketMqProtocol::NAME, failure.kind);
        }
        tracing::debug!(
            peer = shared.door.link.peer,
            code = command.code,
            reason = failure.reason,
            "a RocketMQ request has failed"
        );
        Command::from(failure).into()
    });
    (!command.is_one_way()).then(|| Response { command: response.command.answering(&command), ..response })
}

impl Request<'_> {
    async fn handle(&self) -> Outcome<Response> {
        match self.command.code {
            unknown if !REQUEST_CODES.contains(&unknown) => Err(unsupported(unknown)),
            code::SEND | code::SEND_SHORT | code::SEND_BATCH => self.send().await.map(Response::from),
            code::PULL | code::LITE_PULL => Box::pin(self.pull()).await,
            _ => Box::pin(self.handle_rare()).await,
        }
    }

    async fn handle_rare(&self) -> Outcome<Response> {
        let command = match self.command.code {
            code::POP => return self.pop().await,
            code::FIND_BY_ID => return self.find_by_id().await,
            code::FIND_BY_KEY => return self.find_by_key().await,
            code::ROUTE => self.route().await,
            code::CLUSTER => Ok(self.cluster()),
            code::HEARTBEAT => self.heartbeat().await,
            code::LEAVE => Ok(self.leave()),
            code::MEMBERS => self.list_members().await,
            code::CHECK_FILTER => self.check_filter(),
            code::GET_OFFSET => self.get_offset().await,
            code::STORE_OFFSET => self.store_offset().await,
            code::OFFSET_BY_TIME | code::START_OFFSET | code::END_OFFSET | code::START_TIME => {
                self.find_offset().await
            }
            code::LOCK | code::UNLOCK => self.lock().await,
            code::ASSIGNMENT => self.assignment().await,
            code::ACKNOWLEDGE | code::HIDE => self.settle().await,
            code::SEND_BACK => self.send_back().await,
            code::END_TRANSACTION => self.end_transaction().await,
            code::RECALL => self.recall().await,
            code::REPLY | code::REPLY_SHORT => self.reply().await,
            code::TOPIC_LIST => self.list_topics().await,
            code::TOPIC_SETTINGS => self.topic_settings().await,
            code::TOPIC_STATISTICS => self.topic_statistics().await,
            code::BROKER_STATISTICS => Ok(self.broker_statistics()),
            code::GROUP_SETTINGS => self.group_settings().await,
            code::GROUP_PROGRESS => self.group_progress().await,
            code::GROUPS_OF_TOPIC => self.groups_of_topic().await,
            code::CONSUMER_CONNECTIONS => self.consumer_connections().await,
            code::CONSUMER_STATUS => self.consumer_status().await,
            code::UPDATE_TOPIC => self.audited("updateTopic", self.update_topic()).await,
            code::DELETE_TOPIC => self.audited("deleteTopic", self.delete_topic()).await,
            code::UPDATE_GROUP => self.audited("updateSubGroup", self.update_group()).await,
            code::DELETE_GROUP => self.audited("deleteSubGroup", self.delete_group()).await,
            code::SET_CONSUME_MODE => self.audited("setConsumeMode", self.set_consume_mode()).await,
            code::RESET_OFFSETS => self.audited("resetOffset", self.reset_offsets()).await,
            code::PUT_NAME_SERVER_SETTING | code::GET_NAME_SERVER_SETTING => self.order_setting().await,
            // The name server has no state of its own.
            code::DELETE_ROUTE | code::DELETE_NAME_SERVER_SETTING => Ok(success()),
            unknown => Err(unsupported(unknown)),
        };
        command.map(Response::from)
    }

    /// Runs an administrative change, and records its outcome in the audit log.
    async fn audited(&self, verb: &str, change: impl Future<Output = Outcome<Command>>) -> Outcome<Command> {
        let (outcome, written) = recording(change).await;
        let names = ["topic", "group", "groupName"]
            .into_iter()
            .filter_map(|name| self.command.field(name))
            .map(|name| &name[..name.floor_char_boundary(256)]);
        let call =
            format!("rocketmq {verb} {} in {}", Vec::from_iter(names).join(" "), self.client.namespace);
        let result = outcome.as_ref().map_or_else(|failure| format!("{:?}", failure.kind), |_| "done".into());
        audit::log(&self.client.caller, &self.client.peer, &call, &result, &written);
        outcome
    }

    pub(super) fn text(&self, name: &str) -> Outcome<&str> {
        self.command
            .field(name)
            .ok_or_else(|| Kind::Invalid.because(format_args!("the request has no field {name}")))
    }

    /// Returns a field, or `None` if it is missing or empty.
    pub(super) fn optional<T: FromStr>(&self, name: &str) -> Outcome<Option<T>> {
        let parsed = self.command.field(name).filter(|text| !text.is_empty()).map(str::parse).transpose();
        parsed.map_err(|_| {
            Kind::Invalid.because(format_args!("the field {name} has a value that is not valid"))
        })
    }

    pub(super) fn required<T: FromStr>(&self, name: &str) -> Outcome<T> {
        self.optional(name)?
            .ok_or_else(|| Kind::Invalid.because(format_args!("the request has no field {name}")))
    }

    /// Returns a number, or `None` if it is missing or negative.
    pub(super) fn unsigned(&self, name: &str) -> Outcome<Option<u64>> {
        Ok(self.optional::<i64>(name)?.and_then(|number| number.try_into().ok()))
    }

    pub(super) fn json<T: DeserializeOwned>(&self) -> Outcome<T> {
        if self.command.body.len() > JSON_BYTES_MAX {
            return Err(
                Kind::Invalid.because(format_args!("the body must have at most {JSON_BYTES_MAX} bytes"))
            );
        }
        serde_json::from_slice(&self.command.body).map_err(|error| {
            Kind::Invalid.because(format_args!("the body is not the expected JSON: {error}"))
        })
    }

    pub(super) fn topic(&self) -> Outcome<TopicName> {
        self.client.topic(self.text("topic")?)
    }

    /// Returns the request's partition and group, after a check that the client may pull there.
    pub(super) async fn consumed_queue(&self) -> Outcome<(TopicName, &str)> {
        let topic = self.topic()?;
        let group = self.text("consumerGroup")?;
        self.client.check_puller(&topic, group).await?;
        Ok((self.rocketmq.partition_of(&topic, self.required("queueId")?).await?, group))
    }
}
