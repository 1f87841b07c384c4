//! Serves the offloading of a topic's ledgers, and checks offload policies against the brokers' object stores.

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_log::offload::{ObjectError, Store};
use magnetar_broker_topic::policies::offload::{
    DELETION_LAG, Limit, OFFLOAD_POLICIES, THRESHOLD_BYTES, THRESHOLD_SECONDS, chosen_store,
};
use magnetar_proto_base::ids::LedgerId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{OptionalBody, Params, Topic};
use crate::http::routes::Requirement::TenantAdmin;
use crate::http::routes::get;
use crate::http::targets;
use crate::messages::message_id::MessagePosition;
use crate::{Routes, Service};

const LIMITS: [Limit; 3] = [THRESHOLD_BYTES, THRESHOLD_SECONDS, DELETION_LAG];

pub(crate) fn topic_routes() -> Routes {
    let methods = get(TenantAdmin, status)
        .put(TenantAdmin, start)
        .delete(TenantAdmin, give_up)
        .warning("The messages of the ledger are given up, and readers skip them.")
        .query(&["ledger", "force"]);
    Routes::new().route("/{tenant}/{namespace}/{topic}/offload", methods)
}

/// The end of the ledgers to offload: those before a message's ledger, or all but the newest `sizeThreshold` bytes.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "OffloadEnd")]
struct End {
    ledger_id: Option<i64>,
    size_threshold: Option<u64>,
}

async fn start(service: Service, Topic(topic): Topic, body: OptionalBody<End>) -> AdminResult<NoContent> {
    let handle = targets::load(&service, &topic).await?;
    let before = match body.json()? {
        Some(End { ledger_id: Some(id), .. }) => id,
        Some(End { size_threshold: Some(mut kept), .. }) => {
            let ledgers = handle.internal_stats().await?.ledgers;
            let beyond = ledgers
                .iter()
                .rev()
                .find(|ledger| kept.checked_sub(ledger.size).map(|rest| kept = rest).is_none());
            beyond.map_or(0, |ledger| ledger.ledger_id + 1)
        }
        _ => {
            return Err(AdminError::bad_request(
                r#"the body must be a message id, or {"sizeThreshold": bytes}"#,
            ));
        }
    };
    handle.offload(LedgerId::from_wire(before).unwrap_or(LedgerId(0))).await?;
    Ok(NoContent)
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct OffloadStatus {
    /// One of NOT_RUN, RUNNING, SUCCESS and ERROR.
    status: &'static str,
    last_error: String,
    first_unoffloaded_message: Option<MessagePosition>,
}

async fn status(service: Service, Topic(topic): Topic) -> AdminResult<Json<OffloadStatus>> {
    let (status, first) = targets::load(&service, &topic).await?.offload_status().await?;
    let name = match &status.error {
        Some(_) => "ERROR",
        None if status.requested.is_some() => "RUNNING",
        None if status.was_requested || status.last_ledger.is_some() => "SUCCESS",
        None => "NOT_RUN",
    };
    let first_unoffloaded_message = (name == "SUCCESS").then(|| MessagePosition::new(None, Some(first)));
    Ok(Json(OffloadStatus {
        status: name,
        last_error: status.error.unwrap_or_default(),
        first_unoffloaded_message,
    }))
}

async fn give_up(service: Service, Topic(topic): Topic, params: Params) -> AdminResult<NoContent> {
    let ledger = params.get("ledger").and_then(|id| id.parse().ok());
    let ledger =
        ledger.ok_or_else(|| AdminError::bad_request("ledger must be the id of an offloaded ledger"))?;
    targets::load(&service, &topic).await?.give_up_ledger(LedgerId(ledger), params.flag("force")).await?;
    Ok(NoContent)
}

pub(crate) fn is_policy(property: &str) -> bool {
    property == OFFLOAD_POLICIES || LIMITS.iter().any(|limit| limit.property == property)
}

/// Checks a new value of an offload policy. A policy can only choose among the brokers' stores.
pub(crate) fn check(service: &BrokerService, property: &str, value: &Value) -> AdminResult<()> {
    if value.is_null() {
        return Ok(());
    }
    if property != OFFLOAD_POLICIES {
        let limit = value
            .as_i64()
            .ok_or_else(|| AdminError::precondition("the value must be an integer; -1 turns it off"))?;
        return if limit < 0 { Ok(()) } else { store(service, None).map(drop) };
    }
    let fields = value
        .as_object()
        .ok_or_else(|| AdminError::precondition("the offload policies must be a JSON object"))?;
    let store = store(service, chosen_store(value))?;
    for (field, value) in
        fields.iter().filter(|(_, value)| !value.is_null() && *value != "" && *value != &json!({}))
    {
        let has = |words: &[&str]| words.iter().any(|word| field.contains(word));
        let is_other_endpoint =
            || value.as_str().is_none_or(|url| url.trim_end_matches('/') != store.info.endpoint);
        // The message names the field only, because its value may be a secret.
        if has(&["Credential", "Role", "KeyFile", "fileSystem", "Extra"])
            || (has(&["Endpoint"]) && is_other_endpoint())
        {
            return Err(AdminError::precondition(format!(
                "a policy cannot set {field}; operators configure endpoints and credentials with --object-store"
            )));
        }
        if LIMITS.iter().any(|limit| limit.field == field) && !value.is_i64() {
            return Err(AdminError::precondition(format!("{field} must be an integer; -1 turns it off")));
        }
    }
    Ok(())
}

fn store<'a>(service: &'a BrokerService, choice: Option<&str>) -> AdminResult<&'a Store> {
    let found =
        service.tier.as_ref().ok_or(ObjectError::NoStore).and_then(|tier| tier.for_offloading(choice));
    found.map(|store| &**store).map_err(|error| AdminError::precondition(error.to_string()))
}

/// Sets an offload policy in a record. A limit and its field in the policies object get the same value, as in Pulsar.
pub(crate) fn set(record: &mut Map<String, Value>, property: &str, value: &Value, is_namespace: bool) {
    let put = |record: &mut Map<String, Value>, key: &str, value: &Value| match value {
        Value::Null => record.remove(key),
        value => record.insert(key.to_owned(), value.clone()),
    };
    put(record, property, value);
    for limit in LIMITS.into_iter().filter(|_| is_namespace) {
        if property == OFFLOAD_POLICIES && (value.is_null() || !value[limit.field].is_null()) {
            put(record, limit.property, &value[limit.field]);
        } else if let (true, Some(Value::Object(fields))) =
            (property == limit.property, record.get_mut(OFFLOAD_POLICIES))
        {
            put(fields, limit.field, value);
        }
    }
}
