//! Restores a backup into a cluster whose namespaces of the same names have no topics.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_broker_log::managed_ledger::Restored;
use magnetar_broker_topic::policies::RESOURCE_GROUP;
use magnetar_common::bookies::Bookies;
use magnetar_common::layout;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, decode};
use magnetar_proto_base::ids::LedgerId;
use serde_json::{Value, json};

use super::catalog::{Contents, Manifest, RESTORED, contents_name};
use super::definitions::{Definitions, Existing, namespace_of_key, restore_topic};
use super::job::{BackupError, CONCURRENCY, Job, log_env};
use super::peers::{PeerRequest, call_owner, groups_with};
use crate::service::BrokerService;

/// Maximum size of the offsets in one request, which stays below the limit of the admin API.
const OFFSETS_BYTES_MAX: usize = 512 << 10;
const WARNINGS_MAX: usize = 20;

/// Restores a backup, or only one of its namespaces. Topics that an earlier attempt has restored are left as they are.
#[magnetar_common::boxed]
pub async fn restore(job: &Job, id: &str, only: Option<NamespaceName>) -> Result<Manifest, BackupError> {
    job.exclusively("restore", Box::pin(restore_locked(job, id, only.as_ref()))).await
}

async fn restore_locked(job: &Job, id: &str, only: Option<&NamespaceName>) -> Result<Manifest, BackupError> {
    let (service, instance, name) = (&job.service, job.instance().await?, only.map(NamespaceName::as_str));
    // A scheduled job may have backed this cluster up while it was still empty.
    let covers_request = |backup: &Manifest| {
        backup.namespace.as_deref().is_none_or(|namespace| Some(namespace) == name)
            && (backup.topics > 0 || backup.instance != instance)
    };
    let mut manifest = job.find(id, covers_request).await?;
    let mut contents: Contents = job.read_json(&contents_name(&manifest.id)).await?;
    let mut topics = contents.topics()?;
    if let Some(only) = only {
        topics.retain(|(_, topic)| topic.namespace() == only);
        contents.definitions.keep_only(only)?;
        contents
            .groups
            .values_mut()
            .flatten()
            .for_each(|shard| shard.retain(|offsets| offsets["namespace"] == only.as_str()));
    }
    job.progress.lock().topics = topics.len() as u64;
    if only.is_some() && manifest.namespace.is_none() {
        (manifest.namespace, manifest.topics) = (name.map(str::to_owned), topics.len() as u64);
    }
    let is_resumed = check_target(job, &manifest.id, &contents, &topics).await?;
    job.write_json(&format!("{RESTORED}{}", manifest.id), &json!({ "cluster": service.config.cluster }))
        .await?;
    let ledgers = log_env(service)?.ledgers;
    ledgers.skip_ids_up_to(LedgerId(manifest.ledger_ids_below)).await.map_err(BackupError::failed)?;
    // The policies come first, because a topic that is loaded without its retention deletes its messages.
    contents
        .definitions
        .write(service, if is_resumed { Existing::Keep } else { Existing::ReplaceNamespaces })
        .await?;
    manifest.warnings = unmet_policies(service, &contents.definitions).await?;
    let id = &manifest.id;
    let restore = |(number, topic): (usize, TopicName)| async move {
        let attempt = || async {
            restore_topic(service, &topic, &job.image(id, number).await?, Some((&job.tier, &job.store))).await
        };
        let restored = job.retrying(attempt).await.map_err(|error| error.about(&topic))?;
        job.progress.lock().topics_done += 1;
        Ok::<_, BackupError>((restored == Restored::NameTaken).then_some(topic))
    };
    let taken: Vec<_> = stream::iter(topics).map(restore).buffer_unordered(CONCURRENCY).try_collect().await?;
    import_groups(job, contents).await?;
    match &Vec::from_iter(taken.into_iter().flatten())[..] {
        [] => Ok(manifest),
        taken @ [first, ..] => Err(BackupError::Refused(format!(
            "{} topics were not restored, because clients created them meanwhile, such as {first}; stop the clients, \
             delete the namespace, and run the restore again",
            taken.len()
        ))),
    }
}

/// Describes the first policies that need more than this cluster has.
async fn unmet_policies(
    service: &BrokerService,
    definitions: &Definitions,
) -> Result<Vec<String>, BackupError> {
    let bookies = Bookies::read(&service.metadata).await?.writable().count() as u64;
    let groups = service.metadata.children(layout::RESOURCE_GROUPS).await?;
    let is_missing =
        |group: &&str| !groups.iter().any(|known| decode(known).is_some_and(|known| known == *group));
    let describe = |(key, property, value): (&str, &str, &Value)| {
        let problem = match property {
            "persistence" => value["bookkeeperEnsemble"].as_u64().filter(|wanted| *wanted > bookies).map(|wanted| {
                format!(
                    "needs {wanted} bookies, and this cluster has {bookies}; publishing waits until you add bookies or \
                     remove the policy"
                )
            }),
            RESOURCE_GROUP => value
                .as_str()
                .filter(is_missing)
                .map(|group| format!("names the resource group {group:?}, which this cluster does not have")),
            _ => None,
        };
        Some(format!("a policy in {key} {}", problem?))
    };
    Ok(definitions.policies().filter_map(describe).take(WARNINGS_MAX).collect())
}

/// Fails if a namespace of the backup has a topic that does not come from the backup. Returns whether an earlier attempt
/// has restored topics.
async fn check_target(
    job: &Job,
    id: &str,
    contents: &Contents,
    topics: &[(usize, TopicName)],
) -> Result<bool, BackupError> {
    let (service, mut existing, mut partitioned) = (&job.service, BTreeSet::new(), Vec::new());
    for namespace in
        BTreeSet::from_iter(contents.definitions.records.keys().filter_map(|key| namespace_of_key(key)))
    {
        existing.extend(service.store.stored_topics(&namespace).await?);
        partitioned.extend(
            service
                .store
                .partitioned_topics(Domain::Persistent, &namespace)
                .await?
                .into_iter()
                .map(|topic| (layout::partitioned_topic(&topic), topic)),
        );
        partitioned.extend(
            service
                .store
                .scalable_topics(&namespace)
                .await?
                .into_iter()
                .map(|topic| (layout::scalable_topic(&topic), topic)),
        );
    }
    let in_use = |topic: &TopicName| {
        BackupError::Refused(format!(
            "{topic} exists and does not come from this backup; restore into an empty cluster, or delete namespace {} first",
            topic.namespace()
        ))
    };
    let present = Vec::from_iter(topics.iter().filter(|(_, topic)| existing.remove(topic)).cloned());
    // Such a topic may have no stored partition or segment yet. It would hide a restored topic of the same name.
    let foreign = partitioned.iter().find(|(key, _)| !contents.definitions.records.contains_key(key));
    if let Some(topic) = existing.first().or(foreign.map(|(_, topic)| topic)) {
        return Err(in_use(topic));
    }
    let check = |(number, topic): (usize, TopicName)| async move {
        let name = topic.managed_ledger_name();
        let is_restored = job.image(id, number).await?.is_restored(&service.metadata, &name).await?;
        if is_restored { Ok(()) } else { Err(in_use(&topic)) }
    };
    let is_resumed = !present.is_empty();
    stream::iter(present).map(check).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
    Ok(is_resumed)
}

async fn import_groups(job: &Job, contents: Contents) -> Result<(), BackupError> {
    let service = &job.service;
    for (protocol, shards) in contents.groups {
        for (shard, mut left) in (0..).zip(shards).filter(|(_, offsets)| !offsets.is_empty()) {
            let groups = groups_with(service, &protocol, shard)?;
            job.retrying(|| async { Ok(groups.create_shards(service).await?) }).await?;
            let topic = &groups.shards()[shard as usize];
            while !left.is_empty() {
                let mut bytes = 0;
                let fitting = left.iter().rev().take_while(|offsets| {
                    bytes += offsets.to_string().len();
                    bytes <= OFFSETS_BYTES_MAX
                });
                let offsets = left.split_off(left.len() - fitting.count().max(1));
                let request = PeerRequest::ImportGroups { protocol: protocol.clone(), shard, offsets };
                let stored = job.retrying(|| call_owner::<()>(service, topic, request.clone())).await;
                stored.map_err(|error| error.about(format_args!("the offsets of {protocol} groups")))?;
            }
        }
    }
    Ok(())
}
