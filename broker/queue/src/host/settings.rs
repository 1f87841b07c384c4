//! Stores the policies, the limits and the notes of a virtual host, and enforces the limits.

use std::collections::BTreeSet;
use std::sync::Arc;

use magnetar_broker_metadata::access::Permission;
use magnetar_broker_metadata::records::{Record, key_of};

use super::Host;
use crate::exception::{Code, Exception};
use crate::topology::{HostLimits, HostNotes, OperatorPolicy, Policy, PolicyKind, PolicyRecord, Queue};

/// Maximum number of policies of each kind in a virtual host. Every new queue is compared with all of them.
const POLICIES_MAX: usize = 256;

impl Host {
    /// Replaces or deletes a policy, and returns whether it existed. The caller has checked the permission.
    pub(crate) async fn set_policy(
        &self,
        kind: PolicyKind,
        name: &str,
        wanted: Option<PolicyRecord>,
    ) -> Result<bool, Exception> {
        if let Some(record) = &wanted {
            Policy::new(kind, record.clone()).map_err(|reason| Code::PreconditionFailed.because(reason))?;
            self.amqp.service.access.check_may_store(&self.namespace, "a policy")?;
            self.check_policy_limit(kind, BTreeSet::from([name]))?;
        }
        match kind {
            PolicyKind::Regular => self.replace(name, wanted).await,
            PolicyKind::Operator => self.replace(name, wanted.map(OperatorPolicy)).await,
        }
    }

    /// Fails if the virtual host has no room for those policies with these names that it lacks.
    pub(crate) fn check_policy_limit(
        &self,
        kind: PolicyKind,
        mut names: BTreeSet<&str>,
    ) -> Result<(), Exception> {
        let known =
            self.amqp.state.topology.read(&self.namespace, |host| host.policies.of_kind(kind).to_vec());
        for policy in &known {
            names.remove(policy.record.name.as_str());
        }
        if !names.is_empty() && known.len() + names.len() > POLICIES_MAX {
            return Err(Code::PreconditionFailed
                .because(format_args!("a vhost can have at most {POLICIES_MAX} policies")));
        }
        Ok(())
    }

    async fn replace<T: Record>(&self, name: &str, wanted: Option<T>) -> Result<bool, Exception> {
        let key = key_of::<T>(&self.namespace, name);
        if Box::pin(self.amqp.service.records.repair(&self.namespace, &key, wanted.as_ref())).await? {
            self.amqp.refresh_others(&key).await?;
            return Ok(true);
        }
        let mut existed = false;
        let replace = |record: &mut Option<T>| {
            existed = std::mem::replace(record, wanted.clone()).is_some();
            Ok(())
        };
        self.amqp.change_record(&self.namespace, &key, None, replace).await?;
        Ok(existed)
    }

    pub(crate) fn notes(&self) -> Result<HostNotes, Exception> {
        let notes = self.amqp.service.records.get::<HostNotes>(&HostNotes::key(&self.namespace))?;
        Ok(notes.as_deref().cloned().unwrap_or_default())
    }

    /// Replaces the description or the tags.
    pub(crate) async fn set_notes(
        &self,
        description: Option<String>,
        tags: Option<Vec<String>>,
    ) -> Result<(), Exception> {
        let known = self.notes().ok();
        let earlier = known.clone().unwrap_or_default();
        let wanted = HostNotes {
            description: description.unwrap_or(earlier.description),
            tags: tags.unwrap_or(earlier.tags),
        };
        if known.as_ref() == Some(&wanted) {
            return Ok(());
        }
        self.check(Permission::Administer(self.namespace.tenant().into())).await?;
        self.replace("notes", Some(wanted).filter(|notes| *notes != HostNotes::default())).await.map(drop)
    }

    pub(crate) fn limits(&self) -> Result<HostLimits, Exception> {
        let limits = self.amqp.service.records.get::<HostLimits>(&HostLimits::key(&self.namespace))?;
        Ok(limits.as_deref().copied().unwrap_or_default())
    }

    /// Sets or removes one limit. The caller has checked the permission.
    pub(crate) async fn set_limit(&self, name: &str, max: Option<u64>) -> Result<(), Exception> {
        if max.is_some() {
            self.amqp.service.access.check_may_store(&self.namespace, "a limit of a vhost")?;
        }
        let change = |record: &mut Option<HostLimits>| {
            let mut limits = record.unwrap_or_default();
            match name {
                "max-connections" => limits.max_connections = max,
                "max-queues" => limits.max_queues = max,
                _ => {
                    return Err(Code::PreconditionFailed
                        .because("a vhost has only the limits max-connections and max-queues"));
                }
            }
            *record = Some(limits).filter(|limits| *limits != HostLimits::default());
            Ok(())
        };
        self.amqp
            .change_record(&self.namespace, &HostLimits::key(&self.namespace), None, change)
            .await
            .map(drop)
    }

    pub(super) fn check_queue_limit(&self, planned: &Queue) -> Result<(), Exception> {
        let queues = self.amqp.state.topology.read(&self.namespace, |host| host.queues.len() as u64);
        match self.limits()?.max_queues {
            Some(max) if queues >= max => Err(Code::PreconditionFailed.because(format_args!(
                "cannot declare queue '{}': queue limit in vhost '{}' ({max}) is reached",
                planned.name(),
                self.name()
            ))),
            _ => Ok(()),
        }
    }

    /// Counts a connection of this broker against the limit, until the result is dropped.
    pub(crate) fn count_connection(&self) -> Result<Arc<()>, Exception> {
        let max = self.limits()?.max_connections;
        let mut by_host = self.amqp.state.connections_by_host.lock();
        if by_host.len() == by_host.capacity() {
            by_host.retain(|_, count| count.strong_count() > 0);
        }
        let count = by_host.entry(self.namespace.clone()).or_default();
        if let Some(max) = max.filter(|max| count.strong_count() as u64 >= *max) {
            return Err(Code::NotAllowed.because(format_args!(
                "access to vhost '{}' refused: connection limit ({max}) is reached",
                self.name()
            )));
        }
        let counted = count.upgrade().unwrap_or_default();
        *count = Arc::downgrade(&counted);
        Ok(counted)
    }
}
