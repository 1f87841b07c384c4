//! Holds the HTTP form of every call between brokers. No other module knows a path on another broker.
//!
//! The forms must not change, because brokers of earlier releases and of Apache Pulsar serve them too.

use std::fmt::Display;

use axum::http::Method;
use bytes::Bytes;
use magnetar_common::topic_name::{NamespaceName, TopicName, encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::call::{Call, successful};
use super::http::PeerAnswer;

/// The query parameter with which a broker asks for only the other broker's own part of a list. Older brokers ignore it
/// in a list of topics, and list only their own topics anyway.
pub const THIS_BROKER: &str = "here";
/// The query parameter with which a deletion asks for a topic that is marked for deletion, and for no other. Older
/// brokers ignore it, and do an ordinary forced deletion.
pub const MARKED: &str = "marked";
/// The query parameter that tells a partition that the request is for all partitions.
pub const WHOLE_TOPIC: &str = "magnetarWholeTopic";
/// The path of the request that opens a tunnel. Its `Upgrade` header names the protocol.
pub const TUNNEL_PATH: &str = "/admin/v2/broker-stats/tunnel";
/// The prefix of the paths of Kafka mirrors.
pub const MIRRORS_PATH: &str = "/admin/v2/mirrors/";

/// The routes that only brokers use, and that have a fixed path. Each has an [`Endpoint`](super::Endpoint).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    BackupStep,
    CloseNamespace,
    Connections,
    ControllerRequest,
    CoordinatorServes,
    DeletionProgress,
    FailingStores,
    Fitness,
    GroupOffsets,
    KafkaIndex,
    KafkaOffsetRelay,
    KafkaPurge,
    KafkaShareGroups,
    KafkaUsage,
    LoadedSizes,
    Readers,
    Refusals,
    SegmentOrder,
    SlowestOffset,
    StorageReport,
    TenantMetrics,
    Transactions,
}

impl Route {
    pub const fn path(self) -> &'static str {
        match self {
            Route::BackupStep => "/admin/v2/backups/step",
            Route::CloseNamespace => "/admin/v2/broker-stats/close-namespace",
            Route::Connections => "/admin/v2/broker-stats/connections",
            Route::ControllerRequest => "/admin/v2/scalable/requests",
            Route::CoordinatorServes => "/admin/v2/broker-stats/coordinator-serves",
            Route::DeletionProgress => "/admin/v2/broker-stats/deletion-progress",
            Route::FailingStores => "/admin/v2/broker-stats/failing-stores",
            Route::Fitness => "/admin/v2/broker-stats/fitness",
            Route::GroupOffsets => "/admin/v2/broker-stats/group-offsets",
            Route::KafkaIndex => "/admin/v2/kafka/index",
            Route::KafkaOffsetRelay => "/admin/v2/kafka-offset-relay",
            Route::KafkaPurge => "/admin/v2/kafka/purge",
            Route::KafkaShareGroups => "/admin/v2/kafka-share-groups",
            Route::KafkaUsage => "/admin/v2/kafka/usage",
            Route::LoadedSizes => "/admin/v2/broker-stats/loaded-sizes",
            Route::Readers => "/admin/v2/broker-stats/readers",
            Route::Refusals => "/admin/v2/broker-stats/refusals",
            Route::SegmentOrder => "/admin/v2/scalable/orders",
            Route::SlowestOffset => "/admin/v2/broker-stats/slowest-offset",
            Route::StorageReport => "/admin/v2/broker-stats/storage-report",
            Route::TenantMetrics => "/admin/v2/broker-stats/tenant-metrics",
            Route::Transactions => "/admin/v3/transactions/peer",
        }
    }

    pub fn method(self) -> Method {
        match self {
            Route::Connections
            | Route::FailingStores
            | Route::Fitness
            | Route::LoadedSizes
            | Route::Refusals => Method::GET,
            _ => Method::POST,
        }
    }
}

/// A read that only the owner of a topic can serve.
#[derive(Clone, Copy)]
pub enum TopicRead<'a> {
    Stats,
    InternalStats,
    InternalInfo,
    Subscriptions,
    KafkaOffsets,
    /// The diagnosis of publishing, or of a subscription.
    Why(Option<&'a str>),
    ReplicationStatus(&'a str),
    /// A page of messages, with the query that selects them.
    Page(&'a str),
}

/// Returns the topic's path in the admin REST API.
pub fn topic_path(topic: &TopicName) -> String {
    format!("/admin/v2/{}/{}/{}", topic.scheme_in_paths(), topic.namespace(), encode(topic.local()))
}

fn subscription_path(topic: &TopicName, subscription: &str) -> String {
    format!("{}/subscription/{}", topic_path(topic), encode(subscription))
}

/// Returns a call for which an existing topic or subscription is a success.
fn creation(path: String, body: &Value) -> Call<()> {
    let decode =
        |answer: PeerAnswer| if answer.status == 409 { Ok(()) } else { successful(answer).map(drop) };
    Call::new(Method::PUT, path, decode).with_json(body)
}

pub fn read_topic<R: DeserializeOwned>(topic: &TopicName, read: TopicRead<'_>) -> Call<R> {
    let below_topic = |rest: &str| format!("{}/{rest}", topic_path(topic));
    let path = match read {
        TopicRead::Stats => below_topic("stats"),
        TopicRead::InternalStats => below_topic("internalStats"),
        TopicRead::InternalInfo => below_topic("internal-info"),
        TopicRead::Subscriptions => below_topic("subscriptions"),
        TopicRead::KafkaOffsets => below_topic("kafkaOffsets"),
        TopicRead::Why(None) => below_topic("why"),
        TopicRead::Why(Some(name)) => format!("{}/why", subscription_path(topic, name)),
        TopicRead::ReplicationStatus(name) => {
            format!("{}/replicatedSubscriptionStatus", subscription_path(topic, name))
        }
        TopicRead::Page(query) => below_topic(&format!("messages/page?{query}")),
    };
    Call::for_json(Method::GET, path)
}

/// Asks for the Kafka groups of a topic that the called broker coordinates.
pub fn kafka_groups<R: DeserializeOwned>(topic: &TopicName) -> Call<R> {
    Call::for_json(Method::GET, format!("{}/kafkaGroups?local=true", topic_path(topic)))
}

pub fn add_partition(partition: &TopicName) -> Call<()> {
    creation(format!("{}?magnetarAddPartition=true", topic_path(partition)), &json!({}))
}

/// Creates a subscription at the earliest message, unless it exists.
pub fn create_subscription(topic: &TopicName, name: &str, properties: &impl Serialize) -> Call<()> {
    creation(
        subscription_path(topic, name),
        &json!({ "ledgerId": -1, "entryId": -1, "properties": properties }),
    )
}

pub fn skip_all(topic: &TopicName, subscription: &str) -> Call<()> {
    Call::for_success(Method::POST, format!("{}/skip_all", subscription_path(topic, subscription)))
}

pub fn delete_subscription(topic: &TopicName, subscription: &str) -> Call<()> {
    Call::for_success(Method::DELETE, subscription_path(topic, subscription))
}

/// Deletes a topic by force. With `only_if_marked`, a topic that is not marked for deletion is absent.
pub fn delete_topic(topic: &TopicName, only_if_marked: bool) -> Call<()> {
    let path = format!("{}?force=true", topic_path(topic));
    if only_if_marked {
        Call::for_success(Method::DELETE, format!("{path}&{MARKED}=true"))
    } else {
        // A second attempt could delete a topic that a client has created again.
        Call::for_success(Method::DELETE, path).once()
    }
}

pub fn terminate<R: DeserializeOwned>(topic: &TopicName) -> Call<R> {
    Call::for_json(Method::POST, format!("{}/terminate", topic_path(topic)))
}

pub fn copy_message<R: DeserializeOwned>(topic: &TopicName, change: &impl Serialize) -> Call<R> {
    Call::for_json(Method::POST, format!("{}/messages/copy", topic_path(topic))).with_json(change).once()
}

pub fn replay_dead_letters<R: DeserializeOwned>(
    topic: &TopicName,
    subscription: &str,
    request: &impl Serialize,
) -> Call<R> {
    let path = format!("{}/replayDeadLetters", subscription_path(topic, subscription));
    Call::for_json(Method::POST, path).with_json(request).once()
}

/// Stores an entry, after it has created `subscription`. The reply is the entry's position.
pub fn store_entry(topic: &TopicName, entry: Bytes, subscription: Option<&str>) -> Call<String> {
    let query = subscription.map(|name| format!("?subscription={}", encode(name))).unwrap_or_default();
    let decode = |answer| Ok(String::from_utf8_lossy(&successful(answer)?).into_owned());
    Call::new(Method::PUT, format!("{}/entry{query}", topic_path(topic)), decode).with_bytes(entry).once()
}

/// Repeats a user's request for a whole topic at one partition. `rest` is its path after the topic's name. Every response
/// is a reply.
pub fn repeat_at(
    partition: &TopicName,
    method: Method,
    rest: &str,
    query: Option<&str>,
    body: Bytes,
) -> Call<PeerAnswer> {
    let query = query.map(|query| format!("&{query}")).unwrap_or_default();
    let path = format!("{}/{rest}?{WHOLE_TOPIC}=true{query}", topic_path(partition));
    Call::new(method, path, Ok).with_bytes(body).once()
}

/// Looks a topic up as a client does, which makes the chosen broker claim its bundle.
pub fn look_up(topic: &TopicName, is_authoritative: bool) -> Call<Value> {
    let name = format!("{}/{}/{}", topic.scheme(), topic.namespace(), encode(topic.local()));
    Call::for_json(Method::GET, format!("/lookup/v2/topic/{name}?authoritative={is_authoritative}"))
}

pub fn non_persistent_topics(namespace: &NamespaceName) -> Call<Vec<String>> {
    let path = format!("/admin/v2/namespaces/{namespace}/topics?mode=NON_PERSISTENT&{THIS_BROKER}=true");
    Call::for_json(Method::GET, path)
}

/// A bundle is named `tenant/namespace/range`, here and below.
pub fn unload_bundle(bundle: impl Display) -> Call<()> {
    Call::for_success(Method::PUT, format!("/admin/v2/namespaces/{bundle}/unload"))
}

pub fn move_bundle(bundle: impl Display, destination: &str) -> Call<()> {
    let path = format!("/admin/v2/namespaces/{bundle}/unload?destinationBroker={destination}");
    Call::for_success(Method::PUT, path).not_redirected()
}

pub fn split_bundle(bundle: impl Display) -> Call<()> {
    let path = format!("/admin/v2/namespaces/{bundle}/split?splitAlgorithmName=topic_count_equally_divide");
    Call::for_success(Method::PUT, path).not_redirected()
}

pub fn split_bundle_at(bundle: impl Display, boundary: u32) -> Call<()> {
    let path = format!("/admin/v2/namespaces/{bundle}/split?splitAlgorithmName=specified_positions_divide");
    Call::for_success(Method::PUT, path).with_json(&[boundary]).not_redirected()
}

pub(super) fn take_over(bundle: impl Display, request: &impl Serialize) -> Call<()> {
    Call::for_success(Method::PUT, format!("/admin/v2/namespaces/{bundle}/takeOver")).with_json(request)
}

pub(super) fn load_report<R: DeserializeOwned>() -> Call<R> {
    Call::for_json(Method::GET, "/admin/v2/broker-stats/load-report".into())
}

/// Reports a broker's use of the resource groups to the leader, which replies with its shares.
pub fn divide_rates<T: Serialize + DeserializeOwned>(broker: &str, used: &T) -> Call<T> {
    Call::for_json(Method::POST, format!("/admin/v2/broker-stats/resource-groups/{broker}")).with_json(used)
}

/// Returns once the broker has the policies that are stored now.
pub fn catch_up() -> Call<()> {
    Call::for_success(Method::GET, format!("{}?catchUp=true", Route::Fitness.path()))
}

/// Returns once the broker also has the users, rules and other records that are stored now.
pub fn catch_up_on_records() -> Call<()> {
    Call::for_success(Method::GET, format!("{}?catchUp=true&records=true", Route::Fitness.path()))
}

pub fn close_connection(id: &str) -> Call<()> {
    Call::for_success(Method::DELETE, format!("{}/{id}", Route::Connections.path()))
}

/// Asks for the broker's own part of the list or the sum that a user has requested at `path`.
pub fn own_part<R: DeserializeOwned>(path: &str, query: Option<&str>) -> Call<R> {
    let query = query.map(|query| format!("{query}&")).unwrap_or_default();
    Call::for_json(Method::GET, format!("{path}?{query}{THIS_BROKER}=true"))
}

/// Asks for the summary of the cluster, a tenant or a namespace, which `scope` names as the admin API does.
pub fn own_summary<R: DeserializeOwned>(scope: &str, query: Option<&str>) -> Call<R> {
    own_part(&format!("/admin/v2/{scope}/summary"), query)
}

pub fn own_busy_topics<R: DeserializeOwned>() -> Call<R> {
    own_part("/admin/v2/broker-stats/top", None)
}

pub fn mirror_progress<R: DeserializeOwned>(namespace: &NamespaceName) -> Call<R> {
    Call::for_json(Method::POST, format!("{MIRRORS_PATH}{namespace}/part")).with_json(&())
}

pub fn mirror_offsets<R: DeserializeOwned>(namespace: &NamespaceName, offsets: &impl Serialize) -> Call<R> {
    Call::for_json(Method::POST, format!("{MIRRORS_PATH}{namespace}/offsets"))
        .with_json(offsets)
        .not_redirected()
}
