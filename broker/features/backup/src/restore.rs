//! Restores a backup, or a part of it, where no topic of the same names exists. A topic that cannot be restored does not
//! keep the others from it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_log::managed_ledger::{ImageSource, Restored};
use magnetar_broker_maintenance::usage;
use magnetar_broker_metadata::access::is_access_key;
use magnetar_broker_topic::policies::RESOURCE_GROUP;
use magnetar_common::bookies::Bookies;
use magnetar_common::layout;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, decode};
use magnetar_proto_base::ids::LedgerId;
use serde_json::{Map, Value};

use super::catalog::{Contents, Manifest, Problem, RESTORED, RestoreNotice, contents_name};
use super::definitions::{
    Definitions, Existing, RETENTION, RULES_PENDING, is_unused_default, namespace_of_key, namespaces,
    restore_topic,
};
use super::error::BackupError;
use super::hold;
use super::index::{self, Listed};
use super::job::{CONCURRENCY, Job, log_env};
use super::moment::GroupOffsets;
use super::peers::{PeerRequest, call_owner, groups_with};
use super::selection::Selection;

/// Maximum size of the offsets in one request, which stays below the limit of the admin API.
const OFFSETS_BYTES_MAX: usize = 512 << 10;
const WARNINGS_MAX: usize = 20;

/// Restores the selected part of a backup. Topics that an earlier attempt has restored are left as they are.
#[magnetar_common::boxed]
pub async fn restore(job: &Job, id: &str, selection: Selection) -> Result<Manifest, BackupError> {
    job.exclusively("restore", Box::pin(restore_locked(job, id, &selection))).await
}

/// Returns the newest backup that `id` can mean, and that has the selection. A part comes from the cluster's own backups if
/// one has it, because another cluster, such as that of a drill, may use the same store.
async fn choose(
    job: &Job,
    id: &str,
    selection: &Selection,
) -> Result<(Manifest, Contents, Listed), BackupError> {
    let instance = job.instance().await?;
    let source = selection.source().map(|namespace| namespace.as_str());
    let mut second_choice = None;
    let mut of_other_cluster = None;
    for known in job.candidates(id).await? {
        let manifest = job.manifest(&known).await?;
        let scope = manifest.namespace.as_deref();
        if scope.zip(source).is_some_and(|(scope, source)| scope != source) {
            continue;
        }
        // A scheduled job may have backed this cluster up while it was still empty.
        let is_preferred =
            (scope.is_none() || source.is_some()) && (manifest.topics > 0 || manifest.instance != instance);
        let is_foreign_part = source.is_some() && manifest.instance != instance;
        if (!is_preferred && second_choice.is_some()) || (is_foreign_part && of_other_cluster.is_some()) {
            continue;
        }
        let contents: Contents = job.read_json(&contents_name(&known)).await?;
        let listed = index::topics(job, &known, &contents, selection.source()).await?;
        if selection.is_in(&contents.definitions, &listed.topics, &manifest.problems) {
            if is_foreign_part {
                of_other_cluster = Some((manifest, contents, listed));
            } else if is_preferred {
                return Ok((manifest, contents, listed));
            } else {
                second_choice = Some((manifest, contents, listed));
            }
        } else if let Some(Problem { topic, reason }) = listed.problems.first() {
            return Err(BackupError::Refused(format!(
                "backup {known} may have {selection}, but is damaged at {topic}: {reason}; name another backup"
            )));
        }
    }
    let subject = if id == "latest" { "no backup has" } else { "the backup does not have" };
    of_other_cluster.or(second_choice).ok_or_else(|| BackupError::Refused(format!("{subject} {selection}")))
}

async fn restore_locked(job: &Job, id: &str, selection: &Selection) -> Result<Manifest, BackupError> {
    let service = &job.service;
    let (mut manifest, mut contents, listed) = choose(job, id, selection).await?;
    let renamed = |(image, topic): (String, TopicName)| Some((image, selection.topic_after(&topic)?));
    let topics = Vec::from_iter(listed.topics.into_iter().filter_map(renamed));
    let mut namesake = None;
    if let Selection::Topic { from, to } = selection {
        let records = &contents.definitions.records;
        namesake = super::namesakes::other_log(records, from);
        if from == to {
            super::namesakes::check(service, records, to).await?;
        }
        let warning =
            super::registries::missing_schemas(service, records, from.namespace(), to.namespace()).await?;
        manifest.warnings.extend(warning);
        if from == to && !service.store.topic_exists(to).await? {
            for protocol in &service.protocols {
                if service.serves(protocol.name()) {
                    let checked = protocol.check_restore(service, to, records).await;
                    manifest.warnings.extend(checked.map_err(BackupError::Refused)?);
                }
            }
        }
        if from.namespace() == to.namespace()
            && let Some(retention) = contents.definitions.retention_of(from.namespace())
            && inherits_less(service, to, &retention).await?
            && contents.definitions.add_retention(from, retention)
        {
            manifest.warnings.push(format!(
                "the namespace now retains less, so {to} keeps the backup's retention as a policy of its own"
            ));
        }
    }
    selection.select_records(&mut contents.definitions);
    job.progress.lock().topics = topics.len() as u64;
    manifest.topics = topics.len() as u64;
    manifest.namespace = selection.target().map(ToString::to_string).or(manifest.namespace);
    manifest
        .problems
        .retain(|problem| problem.topic.parse().is_ok_and(|topic| selection.topic_after(&topic).is_some()));
    for problem in &mut manifest.problems {
        problem.reason = format!("the backup lacks it: {}", problem.reason);
    }
    manifest.problems.extend(listed.problems);
    let checked = check_target(job, &contents, &topics, selection).await;
    // Someone who wants a deleted queue back must not take the advice to delete the topic of its name.
    if let (Err(BackupError::Refused(reason)), Some(namesake)) = (&checked, &namesake) {
        return Err(BackupError::Refused(format!("{reason}; {namesake}")));
    }
    let restored = checked?;
    manifest.warnings.extend(namesake);
    if let Err(error) = leave_notice(job, &manifest.id).await {
        let warning =
            format!("the store has no notice of this restore, so pruning may delete the backup: {error}");
        manifest.warnings.push(warning);
    }
    super::detach::request(job).await?;
    let ledgers = log_env(service)?.ledgers;
    ledgers.skip_ids_up_to(LedgerId(manifest.ledger_ids_below)).await.map_err(BackupError::failed)?;
    // The policies come first, because a topic that is loaded without its retention deletes its messages.
    let existing = match selection {
        Selection::Topic { .. } if manifest.instance == job.instance().await? => Existing::Keep,
        Selection::Topic { .. } => Existing::ReplaceUnusedDefault,
        _ => Existing::ReplaceNamespaces,
    };
    if let Selection::Topic { to, .. } = selection
        && keeps_own_access(service, to.namespace(), existing).await?
    {
        contents.definitions.records.retain(|key, _| !is_access_key(key));
    }
    let imported = contents.definitions.write(service, existing, &restored).await?;
    manifest.warnings.extend(imported.warnings);
    // The cluster that made the backup has kept its own records of usage.
    if *selection == Selection::All
        && !contents.usage.is_empty()
        && manifest.instance != job.instance().await?
    {
        let now_ms = service.clock.unix_ms();
        Box::pin(usage::restore(&service.metadata, &contents.usage, manifest.started_ms, now_ms)).await?;
    }
    if let Selection::Namespace { from, to } = selection
        && from.tenant() != to.tenant()
    {
        manifest.warnings.push(format!(
            "{to} now has the grants and the rules of {from}, which belongs to another tenant; check who may use it"
        ));
    }
    manifest
        .warnings
        .extend(contents.surroundings.write(service, selection, &contents.definitions.cluster).await?);
    manifest.warnings.extend(contents.definitions.warning_of_damage());
    manifest.warnings.extend(super::secrets::warnings_of_restore(service, &contents, selection));
    manifest.warnings.extend(unmet_policies(service, &contents.definitions).await?);
    manifest.warnings.extend(expired_topics(service, &topics, manifest.started_ms).await?);
    let backup = &manifest;
    let restore = |(image, topic): (String, TopicName)| async move {
        let outcome = job.retrying(|| restore_one(job, backup, &image, &topic, selection)).await;
        job.progress.lock().topics_done += 1;
        match outcome {
            Ok(()) => Ok(None),
            Err(BackupError::Refused(reason)) => Ok(Some(Problem::new(&topic, reason))),
            Err(error) => Err(error.about(&topic)),
        }
    };
    let has_groups = has_offsets(&contents.groups, selection);
    let restore_all = Box::pin(async {
        let problems: Vec<_> = stream::iter(topics).map(restore).buffered(CONCURRENCY).try_collect().await?;
        import_groups(job, contents.groups, selection).await?;
        Ok(problems)
    });
    // Until a group's offsets are back, nothing else holds the messages that it has not read.
    let problems =
        if has_groups { hold::without_trimming(service, restore_all).await? } else { restore_all.await? };
    manifest.problems.extend(problems.into_iter().flatten());
    Ok(manifest)
}

/// Returns whether a namespace keeps its current grants and rules when one topic is restored into it.
async fn keeps_own_access(
    node: &Node,
    namespace: &NamespaceName,
    existing: Existing,
) -> Result<bool, BackupError> {
    let key = layout::namespace(namespace);
    let is_replaced = existing == Existing::ReplaceUnusedDefault && is_unused_default(node, &key).await?;
    let stored = node.store.namespace(namespace).await?;
    Ok(!is_replaced && stored.is_some_and(|policies| !policies.others.contains_key(RULES_PENDING)))
}

/// Returns whether the topic's namespace exists, and would delete messages that `retention` keeps.
async fn inherits_less(node: &Node, topic: &TopicName, retention: &Value) -> Result<bool, BackupError> {
    if node.store.namespace(topic.namespace()).await?.is_none() {
        return Ok(false);
    }
    let mut own = Map::new();
    let current = node.policies.with_own(topic, &own).await?.retention;
    own.insert(RETENTION.to_owned(), retention.clone());
    let earlier = node.policies.with_own(topic, &own).await?.retention;
    Ok(current.time.unwrap_or(Duration::MAX) < earlier.time.unwrap_or(Duration::MAX)
        || current.size_bytes.unwrap_or(u64::MAX) < earlier.size_bytes.unwrap_or(u64::MAX))
}

fn has_offsets(groups: &GroupOffsets, selection: &Selection) -> bool {
    for shard in groups.values().flatten() {
        if shard.iter().any(|offsets| selection.offsets_after(offsets.clone()).is_some()) {
            return true;
        }
    }
    false
}

/// Restores a topic. It is refused if the topic's messages are not all readable afterwards.
async fn restore_one(
    job: &Job,
    backup: &Manifest,
    image: &str,
    topic: &TopicName,
    selection: &Selection,
) -> Result<(), BackupError> {
    let image = job.read_image(image).await?;
    let missing = image.missing_ledgers(&topic.managed_ledger_name(), &job.store).await?;
    let source = ImageSource {
        tier: &job.tier,
        store: &job.store,
        backup_ms: backup.started_ms,
        is_copy: selection.renames(),
    };
    if restore_topic(&job.service, topic, &image, Some(&source)).await? == Restored::NameTaken {
        let reason = "a client has created it meanwhile; stop the clients, delete the topic, and run the restore again";
        return Err(BackupError::Refused(reason.into()));
    }
    match &missing[..] {
        [] => Ok(()),
        [first, ..] => Err(BackupError::Refused(format!(
            "the objects of {} of its ledgers are missing or damaged, and its readers wait at ledger {first}; put the objects \
             back, or drop its messages with `magnetar admin topics give-up-ledger TOPIC --ledger {first} --force`",
            missing.len()
        ))),
    }
}

/// Records in the store that this cluster reads from the backup.
async fn leave_notice(job: &Job, id: &str) -> Result<(), BackupError> {
    let name = format!("{RESTORED}{id}");
    let is_known = job.ids(RESTORED).await?.iter().any(|known| known == id);
    let mut notice = if is_known { job.read_json(&name).await? } else { RestoreNotice::default() };
    notice.cluster.clone_from(&job.service.config.cluster);
    notice.instances.insert(job.instance().await?);
    job.write_json(&name, &notice).await
}

/// Describes the topics whose messages would have expired if the time since the backup counted.
async fn expired_topics(
    node: &Node,
    topics: &[(String, TopicName)],
    backup_ms: u64,
) -> Result<Vec<String>, BackupError> {
    let age = Duration::from_millis(node.clock.unix_ms().saturating_sub(backup_ms));
    let mut by_retention = Vec::new();
    let mut by_ttl = Vec::new();
    for topic in BTreeSet::from_iter(topics.iter().map(|(_, topic)| topic.without_partition())) {
        let policies = node.policies.of(&topic).await?;
        if policies.retention_limits().and_then(|limits| limits.time).is_some_and(|time| time < age) {
            by_retention.push(topic.clone());
        }
        if policies.expiry().is_some_and(|time| time < age) {
            by_ttl.push(topic);
        }
    }
    let consequences = [
        (by_retention, "retention", "their messages get the time that they had left at the backup"),
        (by_ttl, "message TTL", "their backlogs get a full TTL from now"),
    ];
    let describe = |(topics, policy, consequence): (Vec<TopicName>, &str, &str)| {
        let first = topics.first()?;
        Some(format!(
            "the backup is older than the {policy} of {} topics, such as {first}; {consequence}",
            topics.len()
        ))
    };
    Ok(consequences.into_iter().filter_map(describe).collect())
}

/// Describes the first policies that need more than this cluster has.
async fn unmet_policies(node: &Node, definitions: &Definitions) -> Result<Vec<String>, BackupError> {
    let bookies = Bookies::read(&node.metadata).await?.writable().count() as u64;
    let groups = node.metadata.children(layout::RESOURCE_GROUPS).await?;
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

/// Fails if a namespace of the backup has a topic that does not come from the backup. Returns the namespaces that an
/// earlier attempt has restored.
async fn check_target(
    job: &Job,
    contents: &Contents,
    topics: &[(String, TopicName)],
    selection: &Selection,
) -> Result<BTreeSet<NamespaceName>, BackupError> {
    let service = &job.service;
    let mut existing = BTreeSet::new();
    let mut partitioned = Vec::new();
    if let Selection::Topic { to, .. } = selection
        && !contents.definitions.records.contains_key(&layout::namespace(to.namespace()))
    {
        // This fails if the namespace does not exist.
        namespaces(service, Some(to.namespace())).await?;
    }
    let restored = contents.definitions.records.keys().filter_map(|key| namespace_of_key(key));
    let targets = BTreeSet::from_iter(restored.chain(selection.target().cloned()));
    for namespace in &targets {
        existing.extend(service.store.stored_topics(namespace).await?);
        partitioned.extend(
            service
                .store
                .partitioned_topics(Domain::Persistent, namespace)
                .await?
                .into_iter()
                .map(|topic| (layout::partitioned_topic(&topic), topic)),
        );
        partitioned.extend(
            service
                .store
                .scalable_topics(namespace)
                .await?
                .into_iter()
                .map(|topic| (layout::scalable_topic(&topic), topic)),
        );
    }
    existing.retain(|topic| selection.conflicts_with(topic));
    partitioned.retain(|(_, topic)| selection.conflicts_with(topic));
    let in_use = |topic: &TopicName| {
        let advice = match selection {
            Selection::All => {
                format!("restore into an empty cluster, or delete namespace {} first", topic.namespace())
            }
            _ => "delete it first, or restore under another name with --as".into(),
        };
        BackupError::Refused(format!("{topic} exists and does not come from this backup; {advice}"))
    };
    let present = Vec::from_iter(topics.iter().filter(|(_, topic)| existing.remove(topic)).cloned());
    // Such a topic may have no stored partition or segment yet. It would hide a restored topic of the same name.
    let foreign = partitioned.iter().find(|(key, _)| !contents.definitions.records.contains_key(key));
    if let Some(topic) = existing.first().or(foreign.map(|(_, topic)| topic)) {
        return Err(in_use(topic));
    }
    let check = |(image, topic): (String, TopicName)| async move {
        let name = topic.managed_ledger_name();
        let image = match job.read_image(&image).await {
            // The damage is reported with the result.
            Err(BackupError::Refused(_)) => return Ok(()),
            image => image?,
        };
        if image.is_restored(&service.metadata, &name).await? { Ok(()) } else { Err(in_use(&topic)) }
    };
    let is_resumed = !present.is_empty();
    if let Selection::Topic { to, .. } = selection
        && !is_resumed
        && let Some(difference) = contents.definitions.contradiction(service, to).await?
    {
        return Err(BackupError::Refused(format!(
            "{to} has {difference} than in the backup; delete the topic and its schema first, or restore under another \
             name with --as"
        )));
    }
    let mut restored = BTreeSet::from_iter(present.iter().map(|(_, topic)| topic.namespace().clone()));
    stream::iter(present).map(check).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
    // A namespace without topics shows no earlier attempt by itself, so it counts as restored if all others do.
    if is_resumed && topics.iter().all(|(_, topic)| restored.contains(topic.namespace())) {
        for namespace in targets {
            if service.store.namespace(&namespace).await?.is_some() {
                restored.insert(namespace);
            }
        }
    }
    Ok(restored)
}

async fn import_groups(job: &Job, exported: GroupOffsets, selection: &Selection) -> Result<(), BackupError> {
    let service = &job.service;
    for (protocol, shards) in exported {
        // A group may belong to another shard here, or under another name.
        let mut by_topic = BTreeMap::<TopicName, Vec<Value>>::new();
        for offsets in shards.into_iter().flatten().filter_map(|offsets| selection.offsets_after(offsets)) {
            let groups = groups_with(service, &protocol, 0)?;
            let group = offsets["group"].as_str().unwrap_or_default();
            let topic = job
                .retrying(|| async { groups.state_topic_of(group).await.map_err(BackupError::failed) })
                .await?;
            by_topic.entry(topic).or_default().push(offsets);
        }
        for (topic, mut left) in by_topic {
            let topic = &topic;
            let shard = topic.partition().unwrap_or(0);
            let groups = groups_with(service, &protocol, shard)?;
            job.retrying(|| async { Ok(groups.create_shards().await?) }).await?;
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
