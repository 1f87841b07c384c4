//! Links the versions of subjects to their schemas, and finds the subjects of a schema.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use magnetar_broker_metadata::records::key_of;

use crate::candidate::Candidate;
use crate::error::{Code, Error, Outcome};
use crate::records::{Root, Schema, Subject, Version, terms};
use crate::registry::{ROOT_NAME, Registry};

/// Number of versions from which a schema's record stops listing them.
const LISTED_USERS_MAX: usize = 32;
/// The delays after which a subject of a shared schema is looked for again, because another broker may have just added it.
const CATCH_UP_DELAYS: [Duration; 3] =
    [Duration::ZERO, Duration::from_millis(100), Duration::from_millis(900)];

impl Registry<'_> {
    /// Stores the candidate unless the registry has it, and notes a version as its user. Returns its id.
    pub(crate) async fn link(
        &self,
        subject: &str,
        token: &str,
        candidate: &Candidate,
        wanted: Option<u32>,
    ) -> Outcome<u32> {
        let id = self.id_for(candidate, wanted).await?;
        let overwrite = || {
            Code::NotPermitted.because(format_args!("Overwrite new schema with id {id} is not permitted."))
        };
        let known = self.current::<Schema>(&id.to_string()).await?;
        if let Some(known) = &known
            && !self.is_same(candidate, known).await?
        {
            return Err(overwrite());
        }
        let is_shared = known.is_some_and(|known| !known.is_shared && known.users.len() >= LISTED_USERS_MAX);
        let add = |stored: &mut Option<Schema>| {
            let schema = stored.get_or_insert_with(|| Schema {
                id,
                definition: candidate.definition.clone(),
                fingerprint: candidate.fingerprint.clone(),
                users: BTreeMap::new(),
                is_shared: false,
            });
            if schema.fingerprint != candidate.fingerprint {
                return Err(overwrite());
            }
            schema.is_shared |= is_shared;
            if schema.is_shared {
                schema.users.clear();
            } else {
                schema.users.insert(token.into(), subject.into());
            }
            Ok(())
        };
        let key = key_of::<Schema>(self.namespace, &id.to_string());
        self.service.records.change(self.namespace, &key, None, add).await?;
        Ok(id)
    }

    /// Returns the wanted id, or that of an equal schema, or a new one. The id is never given to another schema.
    async fn id_for(&self, candidate: &Candidate, mut wanted: Option<u32>) -> Outcome<u32> {
        let records = &self.service.records;
        if wanted.is_none() {
            let mut similar =
                records.find::<Schema>(self.namespace, &terms::fingerprint(&candidate.fingerprint))?;
            similar.sort_by_key(|schema| schema.id);
            for schema in similar {
                if self.is_same(candidate, &schema).await? {
                    wanted = Some(schema.id);
                    break;
                }
            }
        }
        // A restore may have added schemas beside an older record of the last id.
        let highest = records.find_last::<Schema>(self.namespace, &*terms::id(0)..=&*terms::id(u32::MAX))?;
        let highest = highest.map_or(0, |schema| schema.id);
        let chosen = AtomicU32::new(0);
        self.change(ROOT_NAME, |root: &mut Root| {
            let id = wanted.unwrap_or(root.last_id.max(highest).saturating_add(1));
            if i32::try_from(id).is_err() {
                return Err(Code::NotPermitted.because("The registry has no unused id."));
            }
            chosen.store(id, Ordering::Relaxed);
            root.last_id = root.last_id.max(id);
            Ok(())
        })
        .await?;
        Ok(chosen.into_inner())
    }

    pub(crate) async fn unlink(&self, version: &Version) -> Outcome<()> {
        let remove = |stored: &mut Option<Schema>| {
            stored.take_if(|schema| schema.users.remove(&version.token).is_some() && schema.users.is_empty());
            Ok::<_, Error>(())
        };
        let key = key_of::<Schema>(self.namespace, &version.id.to_string());
        self.service.records.change(self.namespace, &key, None, remove).await.map(drop)
    }

    /// Returns the names of the subjects that have a schema, or are about to get it.
    pub(crate) fn subjects_of(&self, schema: &Schema) -> Outcome<BTreeSet<String>> {
        if !schema.is_shared {
            return Ok(schema.users.values().cloned().collect());
        }
        let subjects = self.service.records.find::<Subject>(self.namespace, &terms::id(schema.id))?;
        Ok(subjects.iter().map(|subject| subject.name.clone()).collect())
    }

    /// Returns a schema if the caller may read one of its subjects. `likely` is the subject that the client has named.
    pub(crate) async fn readable_schema(&self, id: u32, likely: Option<&str>) -> Outcome<Arc<Schema>> {
        let mut schema = self.schema(id).await?;
        if self.has_readable_subject(&schema, likely).await? {
            return Ok(schema);
        }
        for delay in CATCH_UP_DELAYS {
            if !delay.is_zero() && !schema.is_shared {
                break;
            }
            self.service.clock.sleep(delay).await;
            self.current::<Schema>(&id.to_string()).await?;
            schema = self.schema(id).await?;
            if self.has_readable_subject(&schema, likely).await? {
                return Ok(schema);
            }
        }
        if self.subjects_of(&schema)?.is_empty() {
            return Err(Code::NoSchema.because(format_args!("Schema {id} not found")));
        }
        Err(Code::Forbidden.because(format_args!("The role may read no subject that has schema {id}.")))
    }

    async fn has_readable_subject(&self, schema: &Schema, likely: Option<&str>) -> Outcome<bool> {
        if schema.is_shared {
            // One of these usually spares a search through thousands of subjects.
            let term = terms::id(schema.id);
            let any = self.service.records.find_last::<Subject>(self.namespace, &*term..=&*term)?;
            for name in likely.into_iter().chain(any.as_ref().map(|subject| subject.name.as_str())) {
                if self.known_subject(name)?.versions.iter().any(|version| version.id == schema.id)
                    && self.may_read(name).await?
                {
                    return Ok(true);
                }
            }
        }
        for name in self.subjects_of(schema)? {
            if self.may_read(&name).await? {
                return Ok(true);
            }
            tokio::task::consume_budget().await;
        }
        Ok(false)
    }

    /// Returns the ids of the schemas that refer to a version, and that some version uses.
    pub(crate) fn referrers(&self, name: &str, number: i32, includes_deleted: bool) -> Outcome<Vec<u32>> {
        let records = &self.service.records;
        let mut ids = Vec::new();
        for schema in records.find::<Schema>(self.namespace, &terms::reference(name, number))? {
            for user in self.subjects_of(&schema)? {
                if self.known_subject(&user)?.visible(includes_deleted).any(|version| version.id == schema.id)
                {
                    ids.push(schema.id);
                    break;
                }
            }
        }
        ids.sort_unstable();
        Ok(ids)
    }
}
