//! `?applied=true`: the value of a policy that holds for a topic which does not set it.
//!
//! The value comes from the namespace, else from the brokers' dynamic settings, else from Magnetar's defaults.

use magnetar_broker_core::namespace::{Policies, PolicyCache};
use magnetar_broker_core::service::BrokerService;
use magnetar_common::topic_name::{Form, NamespaceName, TopicName};
use serde_json::{Value, json};

use super::error::{AdminError, AdminResult};
use super::policies::{BACKLOG_QUOTAS, property_in, property_of};
use super::schemas;

/// Pulsar reports no default for these properties. They have a value only if an operator has set one.
const WITHOUT_DEFAULT: [&str; 3] =
    ["max_consumers_per_subscription", "max_subscriptions_per_topic", "publishMaxMessageRate"];

/// Acknowledgements are written every 100 ms.
const MARK_DELETES_PER_SECOND: f64 = 10.0;

pub(super) async fn of_topic(
    service: &BrokerService,
    topic: &TopicName,
    property: &str,
) -> AdminResult<Option<Value>> {
    let inherited = property_of(service, topic.namespace(), property).await?;
    if property == "schema_compatibility_strategy" {
        // An older property decides where this one is unset or UNDEFINED.
        return Ok(Some(schemas::rule(service, topic).await?.strategy.name().into()));
    }
    if inherited.is_some() {
        return Ok(inherited);
    }
    let mut value = of_brokers(service, property).await?;
    if let Some(rule) = value.as_mut().filter(|_| property == "inactive_topic_policies") {
        // The default rule spares scalable topics, topics with policies, and topics that their next use would not create.
        let policies = PolicyCache::new(service.store.clone()).of(topic).await?;
        rule["deleteWhileInactive"] = (topic.form() == Form::Regular && policies.inactive.is_some()).into();
    }
    Ok(value)
}

/// Returns both kinds of backlog quota. Each kind is inherited by itself.
pub(super) async fn backlog_quotas(
    service: &BrokerService,
    namespace: &NamespaceName,
    mut own: Value,
) -> AdminResult<Value> {
    add_missing(&mut own, property_of(service, namespace, BACKLOG_QUOTAS).await?.unwrap_or_default());
    add_missing(&mut own, of_brokers(service, BACKLOG_QUOTAS).await?.unwrap_or_default());
    Ok(own)
}

/// Returns the value for a namespace that does not set the property.
pub(super) async fn of_brokers(service: &BrokerService, property: &str) -> AdminResult<Option<Value>> {
    let config = &service.config;
    let settings = service.store.broker_settings().await?;
    let mut policies = Policies::default();
    settings.with_defaults().complete(&mut policies, &config.cluster);
    let mut set = Policies::default();
    settings.complete(&mut set, &config.cluster);
    if WITHOUT_DEFAULT.contains(&property) && property_in(service, set, property)?.is_none() {
        return Ok(None);
    }
    let mut value = property_in(service, policies, property)?.unwrap_or_default();
    // The rest has no dynamic setting.
    match property {
        "topicDispatchRate" | "subscriptionDispatchRate" => {
            add_missing(&mut value, unlimited_dispatch_rate())
        }
        BACKLOG_QUOTAS => {
            let quotas = value
                .as_object_mut()
                .ok_or_else(|| AdminError::internal("backlog quotas have no default"))?;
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

pub(super) fn unlimited_dispatch_rate() -> Value {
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
