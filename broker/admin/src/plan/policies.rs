//! Plans changes of policies and of the brokers' defaults, by applying them to copies of the records.

use std::sync::Arc;

use axum::{Extension, Json};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::namespace::{BrokerSettings, Policies, SYSTEM_TENANT};
use magnetar_broker_topic::policies::TopicPolicies;
use magnetar_common::text::size;
use magnetar_common::topic_name::TopicName;
use serde_json::{Map, Value};

use super::consequences::Change;
use super::demand::{self, Demand};
use super::listed;
use super::writes::ClientLimits;
use super::{Assumed, Plan, Planned, unread};
use crate::Service;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, JsonBody, Last, OptionalBody, Params};
use crate::http::targets;
use crate::tenancy::policies::{self, Edit, Level};

const LEAD: &str = "Unless they are read first, the policy deletes";
const COMPACTION_LEAD: &str = "Compaction keeps only the newest message of each key, so it can delete up to";

type Record = Map<String, Value>;

pub(crate) async fn write(
    service: Service,
    Extension(caller): Extension<Caller>,
    level: Level,
    Last(path): Last<String>,
    params: Params,
    body: OptionalBody<Value>,
) -> Planned {
    match Edit::writing(&service, &caller, &level, &path, &params, &body).await? {
        Some(edit) => plan(&service, &caller, &level, &edit, &Assumed::of(&params)?).await,
        None => Ok(Json(Plan::default())),
    }
}

pub(crate) async fn remove(
    service: Service,
    Extension(caller): Extension<Caller>,
    level: Level,
    Last(path): Last<String>,
    params: Params,
) -> Planned {
    match Edit::removing(&level, &path)? {
        Some(edit) => plan(&service, &caller, &level, &edit, &Assumed::of(&params)?).await,
        None => Ok(Json(Plan::default())),
    }
}

pub(crate) async fn remove_all(
    service: Service,
    Extension(caller): Extension<Caller>,
    level: Level,
) -> Planned {
    plan(&service, &caller, &level, &Edit::RemoveAll, &Assumed::default()).await
}

pub(crate) async fn set_backlog_quota(
    service: Service,
    Extension(caller): Extension<Caller>,
    level: Level,
    params: Params,
    body: JsonBody<Record>,
) -> Planned {
    plan(
        &service,
        &caller,
        &level,
        &Edit::of_backlog_quota(&params, Some(body.json()?))?,
        &Assumed::default(),
    )
    .await
}

pub(crate) async fn remove_backlog_quota(
    service: Service,
    Extension(caller): Extension<Caller>,
    level: Level,
    params: Params,
) -> Planned {
    plan(&service, &caller, &level, &Edit::of_backlog_quota(&params, None)?, &Assumed::default()).await
}

pub(crate) async fn write_default(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath((name, value)): InPath<(String, String)>,
) -> Planned {
    plan_default(&service, &caller, &name, Some(&value)).await
}

pub(crate) async fn remove_default(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(name): InPath<String>,
) -> Planned {
    plan_default(&service, &caller, &name, None).await
}

/// Returns the record from which a namespace's topics inherit.
fn inherited(node: &Node, mut policies: Policies, settings: &BrokerSettings) -> AdminResult<Record> {
    settings.complete(&mut policies, &node.config.cluster);
    serde_json::to_value(policies).and_then(serde_json::from_value).map_err(AdminError::internal)
}

/// A namespace's effective record before and after a change.
struct Inherited {
    before: Record,
    after: Record,
}

impl Inherited {
    fn with(&self, own: &Record) -> Change {
        Change { before: TopicPolicies::new(&self.before, own), after: TopicPolicies::new(&self.after, own) }
    }

    async fn of_topic(&self, node: &Node, topic: &TopicName) -> AdminResult<Change> {
        let Change { before, after } =
            self.with(&node.store.topic_policies(topic).await?.unwrap_or_default());
        Ok(Change { before: before.of(topic), after: after.of(topic) })
    }
}

fn cuts(node: &Node, change: &Change) -> Vec<unread::Cut> {
    change.cuts(&node.config.cluster, node.clock.unix_ms())
}

/// Returns whether a change can take messages from a topic's readers, or lock its clients out.
fn may_harm(node: &Node, change: &Change) -> bool {
    !cuts(node, change).is_empty() || !ClientLimits::of(node, change).is_empty()
}

async fn harms(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    change: &Change,
) -> AdminResult<(Vec<unread::Cut>, Option<String>)> {
    Ok((cuts(service, change), ClientLimits::of(service, change).locked_out(service, topic).await?))
}

async fn plan(
    service: &Arc<BrokerService>,
    caller: &Caller,
    level: &Level,
    edit: &Edit,
    assumed: &Assumed,
) -> Planned {
    let settings = service.store.broker_settings().await?;
    let mut plan = Plan::default();
    let change = match level {
        Level::Namespace(name) => {
            let before = targets::policies(service, name).await?;
            let after = policies::edited(&before, |record| edit.apply(service, level, record))?;
            plan.changes_nothing = after == before;
            let records = Inherited {
                before: inherited(service, before, &settings)?,
                after: inherited(service, after, &settings)?,
            };
            let change = records.with(&Record::new());
            plan.effects = change.effects(&format!("namespace {name}"));
            // A topic's own policies only take the place of the namespace's, so they cannot add a cut.
            if may_harm(service, &change) {
                let topics = listed::topics_of(service, std::slice::from_ref(name)).await?;
                let records = &records;
                let cuts_of = |topic| async move {
                    harms(service, &topic, &records.of_topic(service, &topic).await?).await
                };
                unread::count_each(service, caller, topics, cuts_of).await.report(LEAD, &mut plan);
            }
            change
        }
        Level::Topic(topic) => {
            let shared = inherited(service, targets::policies(service, topic.namespace()).await?, &settings)?;
            let mut own = service.store.topic_policies(topic).await?.unwrap_or_default();
            let before = TopicPolicies::new(&shared, &own).of(topic);
            let unchanged = own.clone();
            edit.apply(service, level, &mut own);
            plan.changes_nothing = own == unchanged;
            let change = Change { before, after: TopicPolicies::new(&shared, &own).of(topic) };
            plan.effects = change.effects(&format!("topic {topic}"));
            // A topic can have policies before it exists.
            let topics = match unread::parts_of(service, topic).await {
                Err(error) if error.is_not_found() => Vec::new(),
                topics => topics?,
            };
            let planned = &change;
            let cuts_of = |topic| async move { harms(service, &topic, planned).await };
            unread::count_each(service, caller, topics.clone(), cuts_of).await.report(LEAD, &mut plan);
            let compacted = change.compaction_cuts();
            if !compacted.is_empty() {
                let tally = unread::count_alike(service, caller, topics, &compacted).await;
                tally.report_overlapping(COMPACTION_LEAD, &mut plan);
            }
            change
        }
    };
    if change.after.quorums != change.before.quorums {
        let ensemble = change.after.quorums.map_or(service.config.ensemble, |quorums| quorums.ensemble);
        let namespace = match level {
            Level::Namespace(name) => name,
            Level::Topic(topic) => topic.namespace(),
        };
        let wanted = Demand::with_ensemble(service, namespace, ensemble, assumed).await?;
        demand::check(service, vec![wanted], &mut plan).await?;
        let synced = |policies: &TopicPolicies| {
            policies.quorums.map_or(service.config.ack_quorum, |quorums| quorums.ack)
        };
        if synced(&change.after) == 1 && synced(&change.before) > 1 {
            plan.warnings.push(
                "A message is acknowledged with one copy, so the loss of one disk can lose it.".to_owned(),
            );
        }
    }
    plan.mark_side_effects();
    if let Some(bytes) = ClientLimits::of(service, &change).message_bytes {
        plan.warnings.push(format!("The policy refuses every message above {}.", size(bytes as u64)));
    }
    if change.after.encryption_required && !change.before.encryption_required {
        plan.stop_writes("The policy refuses every producer that does not encrypt its messages.".to_owned());
    }
    Ok(Json(plan))
}

async fn plan_default(
    service: &Arc<BrokerService>,
    caller: &Caller,
    name: &str,
    text: Option<&str>,
) -> Planned {
    let after = service.store.broker_settings_after(name, text).await?;
    let before = service.store.broker_settings().await?;
    let records_of = |policies: Policies| {
        let before = inherited(service, policies.clone(), &before)?;
        Ok::<_, AdminError>(Inherited { before, after: inherited(service, policies, &after)? })
    };
    let change = records_of(Policies::default())?.with(&Record::new());
    let effects = change.effects("a namespace without its own");
    let mut plan = Plan { effects, changes_nothing: after == *before, ..Plan::default() };
    if !may_harm(service, &change) {
        return Ok(Json(plan));
    }
    let mut namespaces = service.store.all_namespaces().await?;
    namespaces.retain(|namespace| namespace.tenant() != SYSTEM_TENANT);
    let topics = listed::topics_of(service, &namespaces).await?;
    let records_of = &records_of;
    let cuts_of = |topic: TopicName| async move {
        let records = records_of(targets::policies(service, topic.namespace()).await?)?;
        harms(service, &topic, &records.of_topic(service, &topic).await?).await
    };
    unread::count_each(service, caller, topics, cuts_of).await.report(LEAD, &mut plan);
    plan.mark_side_effects();
    Ok(Json(plan))
}
