//! Handles DescribeClientQuotas and AlterClientQuotas.

use std::collections::BTreeMap;
use std::sync::Arc;

use magnetar_broker_metadata::namespace::StoreError;
use magnetar_proto_kafka::messages::alter_client_quotas_request::{
    self as altering, AlterClientQuotasRequestData,
};
use magnetar_proto_kafka::messages::alter_client_quotas_response::{
    self as altered, AlterClientQuotasResponseData,
};
use magnetar_proto_kafka::messages::describe_client_quotas_request::DescribeClientQuotasRequestData;
use magnetar_proto_kafka::messages::describe_client_quotas_response::{
    self as described, DescribeClientQuotasResponseData,
};
use magnetar_proto_kafka::{Code, Text, text};

use super::{Direction, Entity, Quota, Selector};
use crate::access::of_store;
use crate::context::{Context, Operation};
use crate::error::{KafkaError, error_fields};

const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
const KEYS: [(&str, Direction); 2] =
    [("producer_byte_rate", Direction::Produce), ("consumer_byte_rate", Direction::Fetch)];
const NAME_BYTES_MAX: usize = 255;

/// The match types of a filter: the given name, the default entity, or any entity of the type.
const EXACT: i8 = 0;
const DEFAULT: i8 = 1;
const SPECIFIED: i8 = 2;

fn invalid(reason: impl ToString) -> KafkaError {
    KafkaError::new(Code::InvalidRequest, reason)
}

fn parse_entity(parts: &[altering::EntityData]) -> Result<Entity, KafkaError> {
    let mut entity = Entity::default();
    for part in parts {
        let selector = match part.entity_type.as_str() {
            USER => &mut entity.user,
            CLIENT_ID => &mut entity.client,
            _ => return Err(invalid("Magnetar has quotas only for users and client ids")),
        };
        let name = part.entity_name.as_ref().map(Text::as_str);
        if *selector != Selector::Shared
            || name.is_some_and(|name| name.is_empty() || name.len() > NAME_BYTES_MAX)
        {
            return Err(invalid(format_args!(
                "an entity has each type once, with a name of 1 to {NAME_BYTES_MAX} bytes"
            )));
        }
        *selector = name.map_or(Selector::Default, |name| Selector::Named(name.into()));
    }
    if entity == Entity::default() {
        return Err(invalid("a quota needs a user or a client id"));
    }
    Ok(entity)
}

/// Returns the new rate of each direction that is changed. A rate that is removed is `None`.
fn parse_changes(changes: &[altering::OpData]) -> Result<BTreeMap<Direction, Option<u64>>, KafkaError> {
    let mut rates = BTreeMap::new();
    for change in changes {
        let Some(&(key, direction)) = KEYS.iter().find(|(key, _)| *key == change.key.as_str()) else {
            // Tools that manage all quotas of a user remove those that it should not have.
            if change.remove {
                continue;
            }
            return Err(invalid("Magnetar has only the quotas producer_byte_rate and consumer_byte_rate"));
        };
        if !change.remove && (change.value < 1.0 || change.value.fract() != 0.0) {
            return Err(invalid(format_args!("{key} must be a whole number greater than zero")));
        }
        if rates.insert(direction, (!change.remove).then_some(change.value as u64)).is_some() {
            return Err(invalid(format_args!("a request may change {key} of an entity only once")));
        }
    }
    Ok(rates)
}

fn is_selected(request: &DescribeClientQuotasRequestData, entity: &Entity) -> bool {
    let fits = |(kind, selector): (&str, &Selector)| {
        let Some(component) =
            request.components.iter().find(|component| component.entity_type.as_str() == kind)
        else {
            return !request.strict || *selector == Selector::Shared;
        };
        match (component.match_type, selector) {
            (EXACT, Selector::Named(name)) => {
                component.r#match.as_ref().is_some_and(|wanted| wanted.as_str() == name)
            }
            (DEFAULT, Selector::Default) | (SPECIFIED, Selector::Default | Selector::Named(_)) => true,
            _ => false,
        }
    };
    [(USER, &entity.user), (CLIENT_ID, &entity.client)].into_iter().all(fits)
}

fn describe(quota: &Quota) -> described::EntryData {
    let mut entry = described::EntryData::default();
    for (kind, selector) in [(USER, &quota.entity.user), (CLIENT_ID, &quota.entity.client)] {
        let entity_name = match selector {
            Selector::Shared => continue,
            Selector::Default => None,
            Selector::Named(name) => Some(text(name)),
        };
        entry.entity.push(described::EntityData {
            entity_type: text(kind),
            entity_name,
            ..Default::default()
        });
    }
    for (key, direction) in KEYS {
        if let Some(rate) = quota.bytes_per_second.get(&direction) {
            entry.values.push(described::ValueData {
                key: text(key),
                value: *rate as f64,
                ..Default::default()
            });
        }
    }
    entry
}

impl Context {
    pub(crate) async fn describe_quotas(
        &self,
        request: DescribeClientQuotasRequestData,
    ) -> DescribeClientQuotasResponseData {
        let quotas =
            self.quotas(&request).await.map_err(|error| error.with_retriable_code(Code::RequestTimedOut));
        let (error_code, error_message) = error_fields(&quotas);
        let entries = quotas.ok().map(|quotas| quotas.iter().map(|quota| describe(quota)).collect());
        DescribeClientQuotasResponseData { error_code, error_message, entries, ..Default::default() }
    }

    async fn quotas(&self, request: &DescribeClientQuotasRequestData) -> Result<Vec<Arc<Quota>>, KafkaError> {
        self.check_cluster(Operation::DescribeConfigs).await?;
        let kinds = Vec::from_iter(request.components.iter().map(|component| component.entity_type.as_str()));
        if !matches!(kinds[..], [] | [USER | CLIENT_ID] | [USER, CLIENT_ID] | [CLIENT_ID, USER]) {
            return Ok(Vec::new());
        }
        self.service.records.loaded().await;
        let copies = self.handler.quotas.copies.lock();
        let all = copies.get(&self.namespace).into_iter().flat_map(BTreeMap::values);
        Ok(all.filter(|quota| is_selected(request, &quota.entity)).cloned().collect())
    }

    pub(crate) async fn alter_quotas(
        &self,
        request: AlterClientQuotasRequestData,
    ) -> AlterClientQuotasResponseData {
        let mut entries = Vec::new();
        for entry in request.entries {
            let name = parse_entity(&entry.entity).map(|entity| entity.name()).unwrap_or_default();
            let outcome = self
                .audited("AlterClientQuotas", &name, self.alter_quota(&entry, request.validate_only))
                .await;
            let (error_code, error_message) = error_fields(&outcome);
            let part = |part: altering::EntityData| altered::EntityData {
                entity_type: part.entity_type,
                entity_name: part.entity_name,
                ..Default::default()
            };
            let entity = entry.entity.into_iter().map(part).collect();
            entries.push(altered::EntryData { error_code, error_message, entity, ..Default::default() });
        }
        AlterClientQuotasResponseData { entries, ..Default::default() }
    }

    async fn alter_quota(&self, entry: &altering::EntryData, validate_only: bool) -> Result<(), KafkaError> {
        self.check_cluster(Operation::AlterConfigs).await?;
        let entity = parse_entity(&entry.entity)?;
        let rates = parse_changes(&entry.ops)?;
        self.service.access.check_may_store(&self.namespace, "a client quota").map_err(of_store)?;
        if validate_only {
            return Ok(());
        }
        let change = |stored: &mut Option<Quota>| {
            let mut bytes_per_second = stored.take().map(|quota| quota.bytes_per_second).unwrap_or_default();
            bytes_per_second.retain(|direction, _| !rates.contains_key(direction));
            bytes_per_second
                .extend(rates.iter().filter_map(|(direction, rate)| Some((*direction, (*rate)?))));
            if !bytes_per_second.is_empty() {
                *stored = Some(Quota { entity: entity.clone(), bytes_per_second });
            }
            Ok::<_, StoreError>(())
        };
        let key = entity.key(&self.namespace);
        self.service.records.change(&self.namespace, &key, None, change).await.map(drop).map_err(of_store)
    }
}
