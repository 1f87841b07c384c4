//! Sends a step of a job to the broker that owns a topic or a shard of groups, and serves such steps.

use std::sync::Arc;

use magnetar_broker_cluster::calls::{Endpoint, Route};
use magnetar_broker_cluster::groups::Groups;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::state_topic::SHARDS_MAX;
use magnetar_common::topic_name::TopicName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::copies::{self, CopyRequest};
use super::error::BackupError;
use super::hold::{self, HoldStep};
use super::job::Job;

/// The reply depends on the request.
pub const STEP: Endpoint<PeerRequest, Value> = Endpoint::new(Route::BackupStep);

/// The status with which a broker reports [`BackupError::Refused`].
const REFUSED: u16 = 412;

#[derive(Clone, Serialize, Deserialize)]
pub enum PeerRequest {
    Copy(CopyRequest),
    Hold { token: u64, step: HoldStep },
    ExportGroups { protocol: String, shard: u32, namespace: Option<String> },
    ImportGroups { protocol: String, shard: u32, offsets: Vec<Value> },
}

pub(super) async fn call_owner<T: DeserializeOwned>(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    request: PeerRequest,
) -> Result<T, BackupError> {
    let owner =
        service.calls.serving(topic).await.ok_or_else(|| BackupError::failed("no broker serves it"))?;
    call_broker(service, &owner, request).await
}

pub(super) async fn call_broker<T: DeserializeOwned>(
    service: &Arc<BrokerService>,
    owner: &Owner,
    request: PeerRequest,
) -> Result<T, BackupError> {
    if *owner == service.advertised {
        return serde_json::from_value(serve_peer(service, request).await?).map_err(BackupError::failed);
    }
    match service.calls.call(owner, &STEP.call(&request)).await.required() {
        Ok(reply) => serde_json::from_value(reply).map_err(BackupError::failed),
        Err(error) if error.may_lack_route() => {
            Err(BackupError::Refused(format!("broker {} is too old for backups; upgrade it", owner.http_url)))
        }
        Err(error) if error.status() == Some(REFUSED) => {
            Err(BackupError::Refused(error.to_string()).about(&owner.http_url))
        }
        Err(error) => Err(BackupError::failed(error)),
    }
}

#[magnetar_common::boxed]
pub async fn serve_peer(service: &Arc<BrokerService>, request: PeerRequest) -> Result<Value, BackupError> {
    let invalid = |error: magnetar_common::topic_name::InvalidName| BackupError::Refused(error.to_string());
    match request {
        PeerRequest::Copy(request) => {
            if !request.image.starts_with(super::catalog::PARTS) {
                return Err(BackupError::Refused("the image is not part of a backup".into()));
            }
            let job = Job::new(service, Some(&request.store))?;
            let topic = request.topic.parse().map_err(invalid)?;
            Ok(json!(copies::poll(job, topic, request).await?))
        }
        PeerRequest::Hold { token, step } => hold::serve(service, token, step).map(|()| Value::Null),
        PeerRequest::ExportGroups { protocol, shard, namespace } => {
            let namespace = namespace.map(|name| name.parse()).transpose().map_err(invalid)?;
            let offsets = groups_with(service, &protocol, shard)?.export(shard, namespace).await;
            Ok(offsets.map_err(BackupError::failed)?.into())
        }
        PeerRequest::ImportGroups { protocol, shard, offsets } => {
            let stored = groups_with(service, &protocol, shard)?.import(offsets).await;
            stored.map(|()| Value::Null).map_err(BackupError::failed)
        }
    }
}

pub(super) fn groups_with<'a>(
    service: &'a BrokerService,
    protocol: &str,
    shard: u32,
) -> Result<&'a dyn Groups, BackupError> {
    let groups = service.groups.of(protocol).filter(|_| shard < SHARDS_MAX);
    groups.ok_or_else(|| {
        BackupError::Refused(format!("this release has no shard {shard} of {protocol} groups"))
    })
}
