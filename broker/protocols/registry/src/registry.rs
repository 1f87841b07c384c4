//! Reads a namespace's registry with a caller's permissions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_message::schemas::Codec;
use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Caller, Object, Permission};
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::records::{Record, key_of};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};

use crate::error::{Code, Outcome};
use crate::formats::{Closure, Parsed};
use crate::records::{Definition, Root, Schema, Subject, Version};

pub(crate) const ROOT_NAME: &str = "all";
const SUBJECT_BYTES_MAX: usize = 255;
/// Timeout for reading a record again. After it, the broker's copy is used if there is one.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// The limits on all schemas that one schema uses, directly or not.
const REFERENCES_MAX: usize = 200;
const CLOSURE_BYTES_MAX: usize = 4 << 20;

pub(crate) struct Registry<'a> {
    pub(crate) service: &'a BrokerService,
    pub(crate) namespace: &'a NamespaceName,
    pub(crate) caller: &'a Caller,
}

/// Returns the highest id of a namespace's registry that this broker knows of, or 0.
pub fn last_id(node: &Node, namespace: &NamespaceName) -> u32 {
    let root = node.records.get::<Root>(&key_of::<Root>(namespace, ROOT_NAME));
    root.ok().flatten().map_or(0, |root| root.last_id)
}

/// Returns the codec for the payloads with a schema id, or `None` if the caller can read no such schema.
pub async fn codec(
    service: &BrokerService,
    caller: &Caller,
    namespace: &NamespaceName,
    id: u32,
) -> Result<Option<Codec>, StoreError> {
    let registry = Registry { service, namespace, caller };
    let build = async {
        let closure =
            registry.closure(registry.readable_schema(id, None).await?.definition.clone(), false).await?;
        registry.compute(move || Ok(Parsed::new(&closure)?.into_codec(id))).await
    };
    match build.await {
        Err(error) if error.code == Code::Store => Err(StoreError::Metadata(error.message)),
        built => Ok(built.unwrap_or(None)),
    }
}

pub(crate) fn no_subject(name: &str) -> crate::error::Error {
    Code::NoSubject.because(format_args!("Subject '{name}' not found."))
}

impl Subject {
    /// Returns a version by its number, or the latest one if that is `None`.
    pub(crate) fn version(
        &self,
        name: &str,
        number: Option<i32>,
        includes_deleted: bool,
    ) -> Outcome<&Version> {
        let latest = self.visible(includes_deleted).next_back().ok_or_else(|| no_subject(name))?;
        let Some(number) = number else { return Ok(latest) };
        let found = self.visible(includes_deleted).find(|version| version.number == number);
        found.ok_or_else(|| Code::NoVersion.because(format_args!("Version {number} not found.")))
    }
}

impl Registry<'_> {
    /// Returns the permission for a subject, which is that for the schema of the topic that it is named after.
    pub(crate) fn permission(&self, subject: &str, operation: Operation) -> Outcome<Permission> {
        let invalid = || {
            Code::InvalidSubject.because(format_args!(
                "A subject must have 1 to {SUBJECT_BYTES_MAX} bytes and no control characters. Contexts are not supported."
            ))
        };
        if subject.len() > SUBJECT_BYTES_MAX
            || subject.contains(char::is_control)
            || subject.starts_with(":.")
        {
            return Err(invalid());
        }
        let stem =
            subject.strip_suffix("-value").or(subject.strip_suffix("-key")).filter(|stem| !stem.is_empty());
        let local = stem.unwrap_or(subject).replace('%', "%25").replace('/', "%2F");
        let topic =
            TopicName::new(Domain::Persistent, self.namespace.clone(), &local).map_err(|_| invalid())?;
        Ok(Object::Schema(topic).permission(operation))
    }

    pub(crate) async fn check(&self, subject: &str, operation: Operation) -> Outcome<()> {
        Ok(self.service.access.check(self.caller, &self.permission(subject, operation)?).await?)
    }

    pub(crate) async fn may_read(&self, subject: &str) -> Outcome<bool> {
        let Ok(permission) = self.permission(subject, Operation::Read) else { return Ok(false) };
        Ok(self.service.access.allows(self.caller, &permission).await?)
    }

    /// Returns a record with every change that another broker has completed. While the metadata store is unavailable, it
    /// returns this broker's copy, but never reports a record as missing.
    pub(crate) async fn current<T: Record>(&self, name: &str) -> Outcome<Option<Arc<T>>> {
        let key = key_of::<T>(self.namespace, name);
        let refreshed = tokio::select! {
            biased;
            refreshed = self.service.records.refresh(&key) => refreshed,
            () = self.service.clock.sleep(REFRESH_TIMEOUT) => Err(StoreError::Metadata("the request timed out".into())),
        };
        match self.service.records.get::<T>(&key)? {
            None => Ok(refreshed.map(|()| None)?),
            known => Ok(known),
        }
    }

    /// Returns a subject, which has no versions if it does not exist.
    pub(crate) async fn subject(&self, name: &str) -> Outcome<Arc<Subject>> {
        Ok(self.current(name).await?.unwrap_or_default())
    }

    /// Works like [`Self::subject`], with this broker's copy.
    pub(crate) fn known_subject(&self, name: &str) -> Outcome<Arc<Subject>> {
        Ok(self.service.records.get(&key_of::<Subject>(self.namespace, name))?.unwrap_or_default())
    }

    pub(crate) async fn root(&self) -> Outcome<Arc<Root>> {
        Ok(self.current(ROOT_NAME).await?.unwrap_or_default())
    }

    /// Returns the subjects that the caller may read, ordered by their names.
    pub(crate) async fn subjects(&self, prefix: &str) -> Outcome<Vec<Arc<Subject>>> {
        let mut subjects = Vec::new();
        for subject in self.service.records.all::<Subject>(self.namespace)? {
            if subject.name.starts_with(prefix) && self.may_read(&subject.name).await? {
                subjects.push(subject);
            }
        }
        subjects.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(subjects)
    }

    /// Returns a schema without checking a permission. The definition of an id never changes, so a copy is enough.
    pub(crate) async fn schema(&self, id: u32) -> Outcome<Arc<Schema>> {
        let name = id.to_string();
        let known = match self.service.records.get(&key_of::<Schema>(self.namespace, &name))? {
            None => self.current(&name).await?,
            known => known,
        };
        known.ok_or_else(|| Code::NoSchema.because(format_args!("Schema {id} not found")))
    }

    /// Collects the schemas that a definition uses. A new definition gets the numbers of the latest versions where it asks for
    /// them, and needs the permission to read what it names.
    pub(crate) async fn closure(&self, mut definition: Definition, is_new: bool) -> Outcome<Closure> {
        let invalid = |reason: String| Code::InvalidSchema.because(format_args!("Invalid schema: {reason}"));
        let too_many = || {
            invalid(format!(
                "it may use {REFERENCES_MAX} other schemas with {CLOSURE_BYTES_MAX} bytes at most"
            ))
        };
        if definition.references.len() > REFERENCES_MAX {
            return Err(too_many());
        }
        for reference in definition.references.iter_mut().filter(|_| is_new) {
            self.check(&reference.subject, Operation::Read).await?;
            let subject = self.subject(&reference.subject).await?;
            let found = subject.version(
                &reference.subject,
                Some(reference.version).filter(|number| *number != -1),
                true,
            );
            reference.version = found
                .map_err(|error| invalid(format!("reference {:?}: {}", reference.name, error.message)))?
                .number;
        }
        let mut used = Vec::<(String, Arc<Schema>)>::new();
        let mut seen = BTreeSet::new();
        let mut bytes = 0;
        // Each reference is on the stack twice, so that it is listed after those that it uses.
        let mut stack =
            Vec::from_iter(definition.references.iter().rev().map(|reference| (reference.clone(), None)));
        while let Some((reference, visited)) = stack.pop() {
            if let Some(schema) = visited {
                used.push((reference.name, schema));
            } else if seen.insert(reference.name.clone()) {
                let subject = self.subject(&reference.subject).await?;
                let found = subject.version(&reference.subject, Some(reference.version), true);
                let id = found
                    .map_err(|error| invalid(format!("reference {:?}: {}", reference.name, error.message)))?
                    .id;
                let schema = self.schema(id).await?;
                bytes += schema.definition.text.len();
                if seen.len() > REFERENCES_MAX || bytes > CLOSURE_BYTES_MAX {
                    return Err(too_many());
                }
                stack.push((reference, Some(Arc::clone(&schema))));
                stack.extend(schema.definition.references.iter().rev().map(|inner| (inner.clone(), None)));
            }
        }
        Ok(Closure { definition, used })
    }

    /// Parses or compares schemas on a thread of low priority.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        let done = self.service.searches.decoding.compute(work).await;
        done.unwrap_or_else(|| {
            Err(Code::InvalidSchema.because("The schema could not be processed; see the broker's log."))
        })
    }
}
