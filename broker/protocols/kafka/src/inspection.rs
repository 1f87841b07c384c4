//! Describes topics and groups to the admin API in Kafka's terms, and changes a group's offsets for an operator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::inspection::{Clients, Inspected, Inspection, InspectionError, Member};
use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Caller, Object};
use magnetar_broker_metadata::records::key_of;
use magnetar_broker_topic::policies::cleanup::{
    CLEANUP, OWN_PROPERTY, RETENTION_BYTES, RETENTION_MS, deletes,
};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::Code;
use serde_json::{Map, Value, json};

use crate::groups::{CommittedOffset, Coordinator, GroupName, MemberIdentity, parse_topic};
use crate::share::ShareGroup;
use crate::state::{Kafka, TopicDescription};
use crate::{KafkaProtocol, settings};

/// The generation with which a client commits that is not a member of the group.
const NO_GENERATION: i32 = -1;

impl Inspection for KafkaProtocol {
    fn view<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        caller: &'a Caller,
        topic: &'a TopicName,
    ) -> Inspected<'a, Option<Value>> {
        view(service, caller, topic).boxed()
    }

    fn clients<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
        subscription: &'a str,
    ) -> Inspected<'a, Option<Clients>> {
        async move {
            // A group belongs to the namespace of its clients, which need not be that of the topic.
            let of_listener = self.config.as_ref().map(|config| &config.namespace);
            for namespace in [topic.namespace()].into_iter().chain(of_listener) {
                let record =
                    service.records.get::<ShareGroup>(&key_of::<ShareGroup>(namespace, subscription))?;
                let mut names = record.iter().flat_map(|record| record.topics.iter().flatten());
                if names.any(|name| parse_topic(namespace, name).is_ok_and(|named| named == *topic)) {
                    return Ok(Some(Clients::ShareGroup(format!("{namespace}/{subscription}"))));
                }
            }
            Ok(None)
        }
        .boxed()
    }

    fn members<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        group: &'a str,
        topic: &'a TopicName,
    ) -> Inspected<'a, Vec<Member>> {
        async move { Reading::find(&self.on(service), group, topic).await?.members().await }.boxed()
    }

    fn change_offsets<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        group: &'a str,
        topic: &'a TopicName,
        offsets: Option<BTreeMap<i32, u64>>,
    ) -> Inspected<'a, ()> {
        async move {
            let reading = Reading::find(&self.on(service), group, topic).await?;
            match offsets {
                Some(offsets) => reading.commit(offsets, service.clock.unix_ms()).await,
                None => reading.delete().await,
            }
        }
        .boxed()
    }
}

/// Returns the settings that are not at their defaults, and always those that decide what is deleted.
async fn view(node: &Node, caller: &Caller, topic: &TopicName) -> Result<Option<Value>, InspectionError> {
    let own = node.store.topic_policies(topic).await?.unwrap_or_default();
    let describing = Object::Topic(topic.clone()).permission(Operation::DescribeConfigs);
    if !own.contains_key(OWN_PROPERTY) || !node.access.allows(caller, &describing).await? {
        return Ok(None);
    }
    let retention = node.policies.with_own(topic, &Map::new()).await?.retention;
    let effective = settings::effective_configs(&own, retention);
    let mut configs = effective.inherited;
    configs.extend(effective.own);
    let mut shown = vec![CLEANUP];
    if deletes(&configs) {
        shown.extend([RETENTION_MS, RETENTION_BYTES]);
    }
    for setting in shown {
        configs.entry(setting.name.into()).or_insert_with(|| setting.default.into());
    }
    Ok(Some(json!({ "settings": configs })))
}

fn failure(code: Code) -> InspectionError {
    match code {
        Code::UnknownMemberId
        | Code::IllegalGeneration
        | Code::StaleMemberEpoch
        | Code::RebalanceInProgress
        | Code::GroupSubscribedToTopic
        | Code::NonEmptyGroup => InspectionError::Refused(
            "the Kafka group has members, which would overwrite the change; stop them first".into(),
        ),
        other => InspectionError::Unavailable(format!(
            "the group's coordinator has responded with {other:?}; retry the request"
        )),
    }
}

/// One group's use of one topic, at the group's coordinator.
struct Reading {
    coordinator: Coordinator,
    group: GroupName,
    topic: TopicDescription,
}

impl Reading {
    async fn find(kafka: &Kafka, group: &str, topic: &TopicName) -> Result<Reading, InspectionError> {
        let Some(group) = GroupName::parse(group) else {
            return Err(InspectionError::Refused(format!("{group:?} is not the full name of a group")));
        };
        // The topic is read after the coordinator's handle was obtained, so that a deletion in between is noticed.
        let coordinator = kafka.coordinator_of(&group).await.map_err(failure)?;
        let Some(topic) = kafka.describe(topic, Duration::ZERO).await? else {
            return Err(InspectionError::Refused(format!("topic {topic} does not exist")));
        };
        Ok(Reading { coordinator, group, topic })
    }

    async fn members(&self) -> Result<Vec<Member>, InspectionError> {
        let description = match self.coordinator.describe(self.group.clone()).await {
            Ok(description) => description,
            Err(Code::GroupIdNotFound) => return self.share_members().await,
            Err(code) => return Err(failure(code)),
        };
        let is_its_name =
            |name: &str| parse_topic(&self.group.namespace, name).is_ok_and(|named| named == self.topic.name);
        let mut members = Vec::new();
        for member in description.members {
            let partitions = member.partitions_of(self.topic.id, is_its_name);
            members.push(Member { name: member.client_id, address: member.host, partitions, filter: None });
        }
        Ok(members)
    }

    async fn share_members(&self) -> Result<Vec<Member>, InspectionError> {
        let mut members = Vec::new();
        for heartbeat in self.coordinator.share_members(self.group.clone(), None).await.map_err(failure)? {
            let member = heartbeat.member;
            if member.topics.iter().any(|topic| topic.id == self.topic.id) {
                members.push(Member { name: member.client_id, address: member.host, ..Member::default() });
            }
        }
        Ok(members)
    }

    async fn commit(self, offsets: BTreeMap<i32, u64>, now_ms: u64) -> Result<(), InspectionError> {
        let mut committed = Vec::new();
        for (partition, offset) in offsets {
            let offset = CommittedOffset {
                offset: offset.cast_signed(),
                leader_epoch: -1,
                metadata: String::new(),
                at_ms: now_ms,
                expires_ms: None,
                topic_id: self.topic.id,
            };
            committed.push(((self.topic.name.clone(), partition), offset));
        }
        let identity = MemberIdentity { generation: NO_GENERATION, ..MemberIdentity::default() };
        match self.coordinator.commit(self.group, identity, committed, None, None).await.map_err(failure)? {
            None => Ok(()),
            Some(_) => {
                Err(InspectionError::Refused("the group has no offsets in this topic any more".into()))
            }
        }
    }

    async fn delete(self) -> Result<(), InspectionError> {
        let partitions =
            (0..self.topic.partitions()).map(|number| (self.topic.name.clone(), number)).collect();
        let codes = self.coordinator.delete_offsets(self.group, partitions).await.map_err(failure)?;
        match codes.into_iter().find(|code| *code != Code::None) {
            Some(code) => Err(failure(code)),
            None => Ok(()),
        }
    }
}
