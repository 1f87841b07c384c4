//! Compares a file with a cluster, and returns the requests that make them equal. This module does no IO.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use magnetar_broker_admin::plan::Assumed;
use magnetar_broker_admin::tenancy::kafka_settings;
use magnetar_broker_topic::policies::{Ceilings, restricted_to};
use magnetar_common::pools::PoolName;
use magnetar_common::topic_name::decode;
use serde_json::{Map, Value, json};

use super::cluster::Cluster;
use super::export::inline;
use super::objects::{Kind, Name, Objects, Values};
use super::settings::{self, ALLOWED_CLUSTERS, CLUSTERS, KAFKA, PARTITIONS, Place, Setting};
use super::shape::Shape;
use super::step::{Stage, Step};
use super::{deletions, kafka, marks, queue_policies};
use crate::admin::{Call, encode};

/// The arguments of a stream that delete messages.
const STREAM_LIMITS: [&str; 2] = ["x-max-age", "x-max-length-bytes"];

pub(super) fn between(file: &Objects, cluster: &Cluster, prunes: bool) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for name in file.keys() {
        let object = Object { name, file, cluster, prunes };
        steps.extend(object.declaration()?);
        for setting in settings::of(name.kind) {
            match setting.place {
                Place::Declaration => {}
                Place::Permissions | Place::SubscriptionPermissions | Place::SubscriptionDeadLetters => {
                    object.compare_entries(setting, &mut steps)
                }
                Place::Rules | Place::Subscriptions | Place::Bindings => {
                    object.compare_items(setting, &mut steps)
                }
                Place::KafkaSettings => steps.extend(object.compare_kafka_settings(setting)),
                _ => steps.extend(object.compare_value(setting).map(|step| object.assuming(setting, step))),
            }
        }
    }
    if prunes {
        steps.extend(deletions::find(file, cluster)?);
    }
    steps.sort_by_key(|step| step.stage);
    Ok(steps)
}

/// One object of the file.
#[derive(Clone, Copy)]
struct Object<'a> {
    name: &'a Name,
    file: &'a Objects,
    cluster: &'a Cluster,
    prunes: bool,
}

fn describe(shown: Option<Value>) -> String {
    shown.as_ref().map_or_else(|| "none".to_owned(), inline)
}

impl Object<'_> {
    fn exists(&self) -> bool {
        self.cluster.objects.contains_key(self.name)
    }

    fn value_in(&self, values: Option<&Values>, setting: &Setting) -> Option<Value> {
        let own = values.and_then(|values| values.get(setting.field.key).cloned());
        own.or_else(|| setting.default(self.name.kind, &self.cluster.name))
    }

    fn current(&self, setting: &Setting) -> Option<Value> {
        self.value_in(self.cluster.objects.get(self.name), setting)
    }

    fn is_listed(&self, setting: &Setting) -> bool {
        self.file.get(self.name).is_some_and(|values| values.contains_key(setting.field.key))
    }

    /// Returns the value after the change. A key that the file lacks keeps its value, except with `--prune`.
    fn wanted(&self, setting: &Setting) -> Option<Value> {
        let values = self.file.get(self.name);
        // A role has no default, and without its Kafka settings a compacted topic would lose its old keys.
        let is_kept = setting.place == Place::KafkaSettings
            || (self.name.kind == Kind::User && setting.field.key == settings::ROLE);
        if self.is_listed(setting) || (self.prunes && values.is_some() && !is_kept) {
            self.value_in(values, setting)
        } else {
            self.current(setting)
        }
    }

    /// Returns the values before and after the change as a file has them, if they differ.
    fn difference(&self, setting: &Setting) -> Option<(String, String)> {
        let before = setting.show(self.current(setting).as_ref());
        let after = setting.show(self.wanted(setting).as_ref());
        (before != after).then(|| (describe(before), describe(after)))
    }

    /// Returns whether a setting of the object's tenant or namespace changes too.
    fn changes_above(&self, name: &Name, key: &str) -> bool {
        let above = Object { name, ..*self };
        settings::of(name.kind).any(|setting| setting.field.key == key && above.difference(setting).is_some())
    }

    /// Returns the value that a key of a tenant or a namespace has after the change.
    fn wanted_at(&self, name: &Name, key: &str) -> Option<Value> {
        let setting = settings::of(name.kind).find(|setting| setting.field.key == key)?;
        Object { name, ..*self }.wanted(setting)
    }

    /// Returns the pool of bookies, the cap on replicas and the ensemble that apply to the object after all changes.
    fn assumed(&self) -> Assumed {
        let name = self.name;
        let tenant = Name::new(Kind::Tenant, name.tenant());
        let of_namespace = |key: &str| match name.kind {
            Kind::Tenant => None,
            _ => self.wanted_at(&Name::new(Kind::Namespace, name.namespace()), key),
        };
        let count = |value: &Value| value.as_u64().and_then(|count| u32::try_from(count).ok());
        let pool = of_namespace("bookie-pool").or_else(|| self.wanted_at(&tenant, "bookie-pool"));
        let limits = self.wanted_at(&tenant, "limits").unwrap_or_default();
        Assumed {
            is_new: !self.exists(),
            bookie_pool: pool.map_or(Some(PoolName::default()), |pool| pool.as_str()?.parse().ok()),
            replicas_max: self
                .changes_above(&tenant, "limits")
                .then(|| count(&limits[Ceilings::REPLICAS_FIELD]).unwrap_or(0)),
            ensemble: of_namespace("persistence").and_then(|policy| count(&policy["bookkeeperEnsemble"])),
        }
    }

    /// Makes the plan of a setting that decides on the number of bookies assume the file's other such settings.
    fn assuming(&self, setting: &Setting, mut step: Step) -> Step {
        let needs_bookies = match setting.place {
            Place::Pool(_) | Place::BookieAffinity => true,
            Place::Limits => self.name.kind == Kind::Tenant,
            _ => setting.field.key == "persistence",
        };
        if needs_bookies && let Some(call) = &mut step.planned {
            call.path.push_str(&self.assumed().query());
        }
        step
    }

    /// Returns the request that creates a namespace. A persistence policy in the file has its own plan.
    fn namespace(&self, effect: String) -> Step {
        let step = Step::put(Stage::Namespaces, effect, self.name.path(), Some(marks::properties()));
        let assumed = self.assumed();
        let is_planned =
            assumed.ensemble.is_none() && assumed.bookie_pool.as_ref().is_some_and(|pool| !pool.is_default());
        let path = format!("{}{}", step.call.path, assumed.query());
        Step { planned: is_planned.then(|| Call { path, ..step.call.clone() }), ..step }
    }

    /// Returns the request that creates the object, or changes what it was created with.
    fn declaration(&self) -> Result<Option<Step>> {
        let name = self.name;
        let mut body = Map::new();
        let mut differences = Vec::new();
        let mut is_removal = false;
        for setting in settings::of(name.kind).filter(|setting| setting.place == Place::Declaration) {
            let key = setting.field.key;
            body.extend(self.wanted(setting).map(|value| (setting.field.property.to_owned(), value)));
            if let Some((before, after)) = self.difference(setting) {
                is_removal |= !self.is_listed(setting);
                differences.push(if self.exists() {
                    format!("{key} from {before} to {after}")
                } else {
                    format!("{key} = {after}")
                });
            }
        }
        let body = Value::from(body);
        let list = differences.join(", ");
        let effect = match (self.exists(), differences.is_empty()) {
            (true, true) => return Ok(None),
            (true, false) => format!("The {name} changes its {list}"),
            (false, true) => format!("The {name} is created"),
            (false, false) => format!("The {name} is created with {list}"),
        };
        let is_own = !self.exists() || self.cluster.created.contains(name);
        let body = if is_own && name.kind > Kind::Topic { marks::marked(body) } else { body };
        let step = match name.kind {
            Kind::ResourceGroup => Step::put(Stage::Tenants, effect, name.path(), Some(body)),
            Kind::Tenant if self.exists() => Step::post(Stage::Tenants, effect, name.path(), body),
            Kind::Tenant => Step::put(Stage::Tenants, effect, name.path(), Some(body)),
            Kind::Namespace => self.namespace(effect),
            Kind::User if self.exists() => Step::post(Stage::Users, effect, name.path(), body),
            Kind::User => {
                let mut body = body;
                body["home"] = name.namespace().into();
                let effect =
                    format!("{effect}, and has no password until `magnetar admin users update` sets one");
                Step::put(Stage::Users, effect, name.path(), Some(body))
            }
            Kind::Topic => return self.topic(effect, body[PARTITIONS].as_u64().unwrap_or(0)),
            Kind::Exchange | Kind::Queue if self.exists() => {
                bail!(
                    "the {name} cannot change its {list}; delete it first, or use another name or a queue policy"
                )
            }
            Kind::Exchange => Step::put(Stage::Exchanges, effect, name.path(), Some(body)),
            Kind::Queue => {
                let warning = self.warning_of_stream(&body);
                Step { warning, ..Step::put(Stage::Queues, effect, name.path(), Some(body)) }
            }
            Kind::QueuePolicy => {
                let warning = queue_policies::warning(name, self.file, self.cluster);
                Step { warning, ..Step::put(Stage::QueuePolicies, effect, name.path(), Some(body)) }
            }
        };
        Ok(Some(Step { is_removal, ..step }))
    }

    fn topic(&self, effect: String, partitions: u64) -> Result<Option<Step>> {
        let name = self.name;
        let path = format!("{}/partitions", name.path());
        if let Some(current) =
            self.cluster.objects.get(name).and_then(|values| values.get(PARTITIONS)?.as_u64())
        {
            ensure!(
                current > 0,
                "the {name} exists without partitions, and cannot get any; use another name"
            );
            ensure!(
                partitions > current,
                "the {name} has {current} partitions, and cannot have fewer; write partitions = {current}"
            );
            let effect = format!("{effect}, so keys move to other partitions");
            let caution = Some(format!(
                "The {name} can never have fewer partitions again, and a key's messages can be read out of order."
            ));
            return Ok(Some(Step { caution, ..Step::post(Stage::Topics, effect, path, partitions.into()) }));
        }
        if partitions > 0 {
            let body = json!({ PARTITIONS: partitions, "properties": marks::properties() });
            return Ok(Some(Step::put(Stage::Topics, effect, path, Some(body))));
        }
        let queue = Name::new(
            Kind::Queue,
            format!("{}/{}", name.namespace(), decode(name.local()).unwrap_or_default()),
        );
        let by_queue =
            self.file.contains_key(&queue) || self.file.contains_key(&Name::new(Kind::Queue, &name.text));
        // A broker deletes an unused topic that has no state at all. The mark keeps it.
        let step = Step::put(Stage::Topics, effect, name.path(), Some(marks::properties()));
        Ok(Some(Step { done_status: by_queue.then_some(409), ..step }))
    }

    /// A stream lends its limits to a topic that existed before it.
    fn warning_of_stream(&self, declaration: &Value) -> Option<String> {
        let limit = STREAM_LIMITS.into_iter().find(|key| !declaration["arguments"][key].is_null())?;
        let topic = Name::new(Kind::Topic, &self.name.text);
        let is_stream = declaration["type"] == "stream";
        (is_stream && self.cluster.objects.contains_key(&topic)).then(|| {
            format!(
                "The {limit} of the {} can delete messages of the existing {topic}. They were not counted.",
                self.name
            )
        })
    }

    /// Returns the request for a setting that is replaced as a whole.
    fn compare_value(&self, setting: &Setting) -> Option<Step> {
        let name = self.name;
        let key = setting.field.key;
        let (before, after) = self.difference(setting)?;
        let effect = format!("The {name} changes its {key} from {before} to {after}");
        let namespace = Name::new(Kind::Namespace, name.namespace());
        let path = self.path_of(setting);
        let Some(mut value) = self.wanted(setting) else {
            if (key == "retention" && self.stores_stream()) || self.follows_kafka_settings(key) {
                return None;
            }
            let is_topic = name.kind == Kind::Topic;
            let stage =
                if is_topic { Stage::RemovedPoliciesOfTopics } else { Stage::RemovedPoliciesOfNamespaces };
            // Each plan assumes that the other policy stays.
            let warning = (is_topic && self.changes_above(&namespace, key)).then(|| {
                format!("The {name} falls back on a {key} that changes too. The messages that this deletes were not counted.")
            });
            return Some(Step { warning, ..Step::delete(stage, effect, path).planned_if(true) });
        };
        let stage = match name.kind {
            Kind::Topic if self.exists() => Stage::PoliciesOfExistingTopics,
            Kind::Topic => Stage::PoliciesOfNewTopics,
            _ => Stage::PoliciesOfNamespaces,
        };
        let step = match setting.place {
            Place::Limits => {
                // A limit that a request leaves out keeps its value.
                let current = self.current(setting).unwrap_or_default();
                for limit in Shape::set_limits(&current) {
                    value[limit] = value.get(limit).cloned().unwrap_or(json!(-1));
                }
                Step::put(Stage::Limits, effect, path, Some(value)).planned_if(self.exists())
            }
            // A tenant gets its pools before its namespaces are created.
            Place::Pool(_) if name.kind == Kind::Tenant => {
                Step::post(Stage::Limits, effect, path, value).planned_if(true)
            }
            Place::Pool(_) => Step::post(stage, effect, path, value).planned_if(true),
            Place::ResourceGroup => {
                Step::post(stage, effect, format!("{path}/{}", encode(value.as_str()?)), Value::Null)
            }
            _ if !self.cluster.objects.contains_key(&namespace) => {
                let step = Step::post(stage, effect, path, value);
                Step { planned: self.stand_in(setting, &step.call), ..step }
            }
            _ => {
                // A broker would check the clusters against those that the tenant is allowed now.
                let awaits_tenant = key == CLUSTERS
                    && self.changes_above(&Name::new(Kind::Tenant, name.tenant()), ALLOWED_CLUSTERS);
                Step::post(stage, effect, path, value).planned_if(!awaits_tenant)
            }
        };
        Some(Step { is_removal: !self.is_listed(setting), ..step })
    }

    /// Returns whether a policy that the file lacks gets its value from the Kafka settings that the file has.
    fn follows_kafka_settings(&self, key: &str) -> bool {
        let is_listed = self.file.get(self.name).is_some_and(|values| values.contains_key(KAFKA));
        let is_replaced =
            kafka::DERIVED.iter().any(|(derived, _)| *derived == key) && self.changes_above(self.name, KAFKA);
        is_listed && (self.cluster.is_derived(self.name, key) || is_replaced)
    }

    /// Returns the request that replaces Kafka's settings. A policy that the file lists wins over the one that they derive.
    fn compare_kafka_settings(&self, setting: &Setting) -> Option<Step> {
        let name = self.name;
        let (before, after) = self.difference(setting)?;
        let effect = format!("The {name} changes its Kafka settings from {before} to {after}");
        let listed = self.file.get(name)?;
        let keep = kafka::DERIVED.iter().filter(|(key, _)| listed.contains_key(key));
        let keep = Vec::from_iter(keep.map(|(_, property)| *property));
        let mut body = json!({ "configs": self.wanted(setting)?, "keep": keep });
        let path = |topic: &Name| format!("{}/{}", topic.path(), kafka_settings::PATH);
        if self.exists() {
            return Some(
                Step::post(Stage::PoliciesOfExistingTopics, effect, path(name), body).planned_if(true),
            );
        }
        let step = Step::post(Stage::PoliciesOfNewTopics, effect, path(name), body.clone());
        // The quorums of a new topic are not known yet, and its namespace may be missing.
        body["configs"].as_object_mut()?.remove(kafka::SYNCED_COPIES);
        let planned = self.unused_topic().map(|topic| Call {
            path: path(&topic),
            body: Some(body),
            ..step.call.clone()
        });
        Some(Step { planned, ..step })
    }

    /// Returns a topic of an existing namespace for which a request can be planned without counting any message.
    fn unused_topic(&self) -> Option<Name> {
        let namespace = self.cluster.objects.keys().find(|name| name.kind == Kind::Namespace)?;
        Some(Name::new(Kind::Topic, format!("{}/__planned", namespace.text)))
    }

    /// Returns whether the object is the topic of a stream, whose retention comes from the stream's arguments.
    fn stores_stream(&self) -> bool {
        let queue = self
            .cluster
            .queues_by_topic
            .get(self.name)
            .and_then(|stored| self.cluster.objects.get(&stored.queue));
        queue.and_then(|values| values.get("type")).is_some_and(|kind| kind == "stream")
    }

    fn path_of(&self, setting: &Setting) -> String {
        let name = self.name;
        let last = match (setting.place, setting.policy()) {
            (_, Some(policy)) if name.kind == Kind::Topic && !policy.topic_path.is_empty() => {
                policy.topic_path
            }
            (_, Some(policy)) => policy.namespace_path,
            (Place::BacklogQuota, _) => &format!("backlogQuota?backlogQuotaType={}", setting.field.property),
            (Place::StorageQuota, _) => "storageQuota",
            (Place::ResourceGroup, _) => "resourcegroup",
            (Place::Pool(layer), _) => &format!("pools/{}s", layer.server()),
            (Place::BookieAffinity, _) => "persistence/bookieAffinity",
            _ if name.kind == Kind::Tenant => {
                return format!("/admin/v2/resourcegroups/tenant:{}", encode(&name.text));
            }
            _ => return name.path(),
        };
        format!("{}/{last}", name.path())
    }

    /// A broker cannot plan a policy for a namespace that does not exist yet. If the policy needs bookies or an object
    /// store, this returns the same request for an unused topic of another namespace, which is only planned.
    fn stand_in(&self, setting: &Setting, call: &Call) -> Option<Call> {
        let policy = setting.policy().filter(|_| ["persistence", "offload"].contains(&setting.field.key))?;
        let topic = self.unused_topic()?;
        Some(Call { path: format!("{}/{}", topic.path(), policy.topic_path), ..call.clone() })
    }

    /// Adds the requests for a table whose entries are set one by one.
    fn compare_entries(&self, setting: &Setting, steps: &mut Vec<Step>) {
        let Shape::Map(shape) = setting.field.shape else { return };
        let current = self.current(setting).unwrap_or_default();
        let wanted = self.wanted(setting).unwrap_or_default();
        let base = self.name.path();
        for entry in BTreeSet::from_iter(
            [&current, &wanted].into_iter().filter_map(Value::as_object).flat_map(Map::keys),
        ) {
            let [before, after] = [&current, &wanted].map(|entries| shape.show(&entries[entry]));
            let is_removal = after.is_none();
            if before == after || (is_removal && !self.prunes) {
                continue;
            }
            let change = format!("from {} to {}", describe(before), describe(after));
            let effect =
                format!("The {} changes its {} for {entry:?} {change}", self.name, setting.field.key);
            let segment = encode(entry);
            let (stage, removal_stage, path) = match setting.place {
                Place::Permissions => {
                    (Stage::Grants, Stage::RemovedGrants, format!("{base}/permissions/{segment}"))
                }
                Place::SubscriptionPermissions => (
                    Stage::Denials,
                    Stage::RemovedDenials,
                    format!("{base}/permissions/subscription/{segment}"),
                ),
                _ => (
                    Stage::PoliciesOfNewTopics,
                    Stage::RemovedPoliciesOfTopics,
                    format!("{base}/subscription/{segment}/deadLetterPolicy"),
                ),
            };
            steps.push(match (setting.place, is_removal) {
                (Place::SubscriptionPermissions, false) => {
                    let roles = wanted[entry].as_array().into_iter().flatten().cloned();
                    Step::post(stage, effect, path, restricted_to(roles))
                }
                (Place::SubscriptionPermissions, true) => {
                    let warning = format!(
                        "Every consumer may then use the subscription {entry:?} of the {}.",
                        self.name
                    );
                    Step {
                        warning: Some(warning),
                        ..Step::delete(removal_stage, effect, format!("{path}/restriction"))
                    }
                }
                (_, false) => Step::post(stage, effect, path, wanted[entry].clone()),
                (_, true) => Step::delete(removal_stage, effect, path),
            });
        }
    }

    /// Adds the requests for a list whose items are added and removed one by one.
    fn compare_items(&self, setting: &Setting, steps: &mut Vec<Step>) {
        let Shape::Set(shape) = setting.field.shape else { return };
        let by_text = |items: Option<Value>| {
            let items = items.as_ref().and_then(Value::as_array).into_iter().flatten();
            Map::from_iter(items.map(|item| (describe(shape.show(item)), item.clone())))
        };
        let current = by_text(self.current(setting));
        let wanted = by_text(self.wanted(setting));
        let name = self.name;
        let segment = |value: &Value| encode(value.as_str().unwrap_or_default());
        for (text, item) in wanted.iter().filter(|(text, _)| !current.contains_key(*text)) {
            let effect = |what: &str| format!("The {name} gets the {what} {text}");
            steps.push(match setting.place {
                Place::Rules => {
                    let stage = if item["effect"] == "deny" { Stage::Denials } else { Stage::Grants };
                    Step::post(stage, effect("rule"), format!("{}/rules", name.path()), item.clone())
                }
                Place::Bindings => Step::post(
                    Stage::Bindings,
                    effect("binding"),
                    self.binding_path(item),
                    marks::marked(item.clone()),
                ),
                _ => {
                    let path = format!("{}/subscription/{}", name.path(), segment(item));
                    Step {
                        done_status: Some(409),
                        ..Step::put(Stage::Subscriptions, effect("subscription"), path, None)
                    }
                }
            });
        }
        for (text, item) in current.iter().filter(|(text, _)| self.prunes && !wanted.contains_key(*text)) {
            let effect = |what: &str| format!("The {name} loses the {what} {text}");
            match setting.place {
                Place::Rules => {
                    let stage =
                        if item["effect"] == "deny" { Stage::RemovedDenials } else { Stage::RemovedGrants };
                    steps.push(Step::delete(
                        stage,
                        effect("rule"),
                        format!("{}/rules/{}", name.path(), segment(&item["id"])),
                    ));
                }
                Place::Bindings if marks::is_marked(item) => {
                    let path = format!("{}/{}", self.binding_path(item), segment(&item["properties_key"]));
                    steps.push(Step::delete_marked(Stage::RemovedBindings, effect("binding"), path));
                }
                // Clients create subscriptions and bindings, so a file need not list them all.
                _ => {}
            }
        }
    }

    fn binding_path(&self, binding: &Value) -> String {
        let vhost = encode(self.name.namespace());
        let source = encode(binding["source"].as_str().unwrap_or_default());
        let kind = if self.name.kind == Kind::Queue { "q" } else { "e" };
        format!("/api/bindings/{vhost}/e/{source}/{kind}/{}", encode(self.name.local()))
    }
}
