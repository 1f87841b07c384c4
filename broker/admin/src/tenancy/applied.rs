//! Resolves `?applied=true`: the effective value of a policy that a topic does not set itself.
//!
//! The value comes from the namespace, otherwise from the brokers' dynamic settings, otherwise from
//! Magnetar's defaults.

use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::Policies;
use magnetar_broker_metadata::policies::PolicyCache;
use magnetar_broker_topic::policies::Keeps;
use magnetar_common::topic_name::{Form, NamespaceName, TopicName};
use serde_json::{Value, json};

use crate::http::error::{AdminError, AdminResult};
use crate::tenancy::policies::{BACKLOG_QUOTAS, property_in, property_of};
use crate::topics::schemas;

/// Policy properties for which Pulsar reports no default. They have a value only if an operator has set one.
const PROPERTIES_WITHOUT_DEFAULT: [&str; 3] =
    ["max_consumers_per_subscription", "max_subscriptions_per_topic", "publishMaxMessageRate"];

/// The rate reported as `managedLedgerMaxMarkDeleteRate`. Acknowledgements are persisted every 100 ms.
const MARK_DELETES_PER_SECOND: f64 = 10.0;

pub(crate) async fn topic_default(
    node: &Node,
    topic: &TopicName,
    property: &str,
) -> AdminResult<Option<Value>> {
    let inherited = property_of(node, topic.namespace(), property).await?;
    if property == "schema_compatibility_strategy" {
        // If this property is unset or UNDEFINED, an older property determines the strategy.
        return Ok(Some(schemas::rule(node, topic).await?.strategy.name().into()));
    }
    if inherited.is_some() {
        return Ok(inherited);
    }
    let mut value = broker_default(node, property).await?;
    if let Some(rule) = value.as_mut().filter(|_| property == "inactive_topic_policies") {
        // The default rule deletes only topics without any state, which Pulsar's policy cannot express. It is reported as off,
        // because a tool that writes the value back would otherwise have topics deleted with their messages.
        let policies = PolicyCache::new(node.store.clone()).of(topic).await?;
        let deletes_messages = policies.inactive.is_some_and(|rule| rule.keeps != Keeps::Anything);
        rule["deleteWhileInactive"] = (topic.form() == Form::Regular && deletes_messages).into();
    }
    Ok(value)
}

/// Returns the effective backlog quotas of both types (size and age). Each type is inherited independently.
pub(crate) async fn backlog_quotas(
    node: &Node,
    namespace: &NamespaceName,
    mut own: Value,
) -> AdminResult<Value> {
    add_missing(&mut own, property_of(node, namespace, BACKLOG_QUOTAS).await?.unwrap_or_default());
    add_missing(&mut own, broker_default(node, BACKLOG_QUOTAS).await?.unwrap_or_default());
    Ok(own)
}

/// Returns the broker-level default of a policy property, which applies if the namespace does not set it.
pub(crate) async fn broker_default(node: &Node, property: &str) -> AdminResult<Option<Value>> {
    let config = &node.config;
    let settings = node.store.broker_settings().await?;
    let mut policies = Policies::default();
    settings.with_defaults().complete(&mut policies, &config.cluster);
    let mut set = Policies::default();
    settings.complete(&mut set, &config.cluster);
    if PROPERTIES_WITHOUT_DEFAULT.contains(&property) && property_in(node, set, property)?.is_none() {
        return Ok(None);
    }
    let mut value = property_in(node, policies, property)?.unwrap_or_default();
    // The following values have no dynamic setting, so their defaults are filled in here.
    match property {
        "replicatorDispatchRate" => value = unlimited_dispatch_rate(),
        "topicDispatchRate" | "subscriptionDispatchRate" => {
            add_missing(&mut value, unlimited_dispatch_rate())
        }
        BACKLOG_QUOTAS => {
            let quotas = value
                .as_object_mut()
                .ok_or_else(|| AdminError::internal("the default backlog quotas are missing"))?;
            for quota in quotas.values_mut() {
                add_missing(quota, json!({ "limitSize": -1, "limitTime": -1 }));
                quota["limit"] = quota["limitSize"].clone();
            }
        }
        "compaction_threshold" => value = json!(0),
        "delayed_delivery_policies" => {
            value = json!({ "active": true, "tickTime": 0, "maxDeliveryDelayInMillis": 0 })
        }
        "entryFilters" => value = json!({ "entryFilterNames": "" }),
        "persistence" => {
            value = json!({
                "bookkeeperEnsemble": config.ensemble,
                "bookkeeperWriteQuorum": config.write_quorum,
                "bookkeeperAckQuorum": config.ack_quorum,
                "managedLedgerMaxMarkDeleteRate": MARK_DELETES_PER_SECOND,
            });
        }
        _ => {}
    }
    Ok(Some(value).filter(|value| !value.is_null()))
}

fn unlimited_dispatch_rate() -> Value {
    json!({
        "dispatchThrottlingRateInMsg": 0,
        "dispatchThrottlingRateInByte": 0,
        "relativeToPublishRate": false,
        "ratePeriodInSecond": 1,
    })
}

fn add_missing(object: &mut Value, defaults: Value) {
    let (Some(fields), Value::Object(defaults)) = (object.as_object_mut(), defaults) else { return };
    for (name, default) in defaults {
        fields.entry(name).or_insert(default);
    }
}
