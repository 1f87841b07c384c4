//! Registers and deletes versions, and checks their compatibility. The caller has checked the permission for the subject.

use std::sync::Arc;

use magnetar_broker_metadata::records::{Record, key_of};

use crate::candidate::Candidate;
use crate::error::{Code, Error, Outcome};
use crate::formats::Parsed;
use crate::records::{Level, Mode, Settings, Subject, Version};
use crate::registry::{Registry, no_subject};

/// Maximum number of attempts to add a version to a subject that other clients change too.
const ATTEMPTS_MAX: usize = 20;
const TOKEN_CHARS: usize = 12;

/// The id and the version that an import gives a schema.
#[derive(Clone, Copy)]
pub(crate) struct Wanted {
    pub(crate) id: Option<u32>,
    pub(crate) number: Option<i32>,
}

impl Level {
    fn is_transitive(self) -> bool {
        matches!(self, Level::BackwardTransitive | Level::ForwardTransitive | Level::FullTransitive)
    }

    fn verdict(self, new: &Parsed, old: &Parsed) -> Result<(), String> {
        if !matches!(self, Level::None | Level::Forward | Level::ForwardTransitive) {
            new.can_read(old).map_err(|reason| format!("the new schema cannot read its data: {reason}"))?;
        }
        if !matches!(self, Level::None | Level::Backward | Level::BackwardTransitive) {
            old.can_read(new)
                .map_err(|reason| format!("it cannot read the data of the new schema: {reason}"))?;
        }
        Ok(())
    }
}

impl Registry<'_> {
    pub(crate) async fn change<T: Record + Default>(
        &self,
        name: &str,
        edit: impl Fn(&mut T) -> Outcome<()> + Sync,
    ) -> Outcome<()> {
        self.service.access.check_may_store(self.namespace, "a schema registry")?;
        let change = |stored: &mut Option<T>| {
            edit(stored.get_or_insert_default())?;
            stored.take_if(|record| *record == T::default());
            Ok::<_, Error>(())
        };
        self.service
            .records
            .change(self.namespace, &key_of::<T>(self.namespace, name), None, change)
            .await
            .map(drop)
    }

    /// Changes a subject. One without versions and settings is not stored.
    pub(crate) async fn change_subject(
        &self,
        name: &str,
        edit: impl Fn(&mut Subject) -> Outcome<()> + Sync,
    ) -> Outcome<()> {
        self.change(name, |subject: &mut Subject| {
            edit(subject)?;
            let is_unused = subject.versions.is_empty() && subject.settings == Settings::default();
            subject.name = if is_unused { String::new() } else { name.into() };
            Ok(())
        })
        .await
    }

    pub(crate) async fn settings_of(&self, subject: &Subject) -> Outcome<(Level, Mode)> {
        let all = self.root().await?.settings;
        let overriding = all.mode.filter(|mode| *mode == Mode::ReadOnlyOverride);
        let mode = overriding.or(subject.settings.mode).or(all.mode).unwrap_or_default();
        Ok((subject.settings.level.or(all.level).unwrap_or_default(), mode))
    }

    pub(crate) async fn writable_mode(&self, name: &str, subject: &Subject) -> Outcome<Mode> {
        match self.settings_of(subject).await?.1 {
            Mode::ReadOnly | Mode::ReadOnlyOverride => {
                Err(Code::NotPermitted.because(format_args!("Subject {name} is in read-only mode")))
            }
            mode => Ok(mode),
        }
    }

    /// Returns the reason why the candidate is incompatible with one version, or else with those that the level names.
    pub(crate) async fn incompatibility(
        &self,
        subject: &Subject,
        candidate: &Candidate,
        only: Option<&Version>,
    ) -> Outcome<Option<String>> {
        let level = self.settings_of(subject).await?.0;
        let versions = match only {
            _ if level == Level::None => Vec::new(),
            Some(version) => vec![version],
            None => Vec::from_iter(subject.visible(false).rev().take(if level.is_transitive() {
                usize::MAX
            } else {
                1
            })),
        };
        for version in versions {
            let old = self.closure(self.schema(version.id).await?.definition.clone(), false).await?;
            let new = Arc::clone(&candidate.parsed);
            if let Err(reason) = self.compute(move || Ok(level.verdict(&new, &Parsed::new(&old)?))).await? {
                let level = serde_json::json!(level);
                return Ok(Some(format!(
                    "version {} conflicts under {}, because {reason}",
                    version.number,
                    level.as_str().unwrap_or_default()
                )));
            }
        }
        Ok(None)
    }

    /// Returns the subject's version with the candidate's schema, and adds it if there is none.
    pub(crate) async fn register(
        &self,
        name: &str,
        candidate: &Candidate,
        wanted: Wanted,
    ) -> Outcome<Version> {
        for _ in 0..ATTEMPTS_MAX {
            let subject = self.subject(name).await?;
            let is_imported = |version: &&Version| {
                Some(version.id) == wanted.id && wanted.number.is_none_or(|number| number == version.number)
            };
            let known = match wanted.id {
                None => self.find(&subject, candidate, false).await?,
                Some(id) => match subject.versions.iter().find(is_imported) {
                    Some(version) if self.is_same(candidate, &*self.schema(id).await?).await? => {
                        Some(version.clone())
                    }
                    _ => None,
                },
            };
            if let Some(known) = known {
                return Ok(known);
            }
            let number = self.admit(name, &subject, candidate, wanted).await?;
            let token = self.service.random.alphanumeric(TOKEN_CHARS);
            let id = self.link(name, &token, candidate, wanted.id).await?;
            let version = Version { number, id, token, is_deleted: false };
            let add = |stored: &mut Subject| {
                // The write may be repeated although it has succeeded.
                if stored.versions.contains(&version) {
                    return Ok(());
                }
                if stored.versions != subject.versions {
                    return Err(Code::Incompatible.because("the subject has changed"));
                }
                stored.versions.push(version.clone());
                stored.versions.sort_by_key(|version| version.number);
                Ok(())
            };
            match self.change_subject(name, add).await {
                Ok(()) => return Ok(version),
                // The subject may have the version, so the schema stays linked.
                Err(error) if error.code == Code::Store => return Err(error),
                Err(error) => {
                    self.unlink(&version).await?;
                    if error.code != Code::Incompatible {
                        return Err(error);
                    }
                }
            }
        }
        Err(Code::Store.because("Other clients keep changing the subject; retry the request."))
    }

    /// Checks that a subject may get the candidate, and returns the number of the new version.
    async fn admit(
        &self,
        name: &str,
        subject: &Subject,
        candidate: &Candidate,
        wanted: Wanted,
    ) -> Outcome<i32> {
        let next = subject.versions.last().map_or(1, |last| last.number.saturating_add(1));
        let number = wanted.number.unwrap_or(next);
        let refusal = match (self.writable_mode(name, subject).await?, wanted.id) {
            (Mode::Import, None) => "is in import mode, so a schema needs an id",
            (Mode::ReadWrite, Some(_)) => "is not in import mode",
            (Mode::ReadWrite, None) if number != next => "takes only its next version outside import mode",
            _ if subject.versions.iter().any(|version| version.number == number) => {
                "has another schema under that version"
            }
            (Mode::Import, _) => return Ok(number),
            _ => {
                let Some(reason) = self.incompatibility(subject, candidate, None).await? else {
                    return Ok(number);
                };
                return Err(Code::Incompatible.because(format_args!(
                    "Schema being registered is incompatible with an earlier schema for subject \"{name}\": {reason}"
                )));
            }
        };
        Err(Code::NotPermitted.because(format_args!("Subject {name} {refusal}")))
    }

    /// Deletes a whole subject, and returns the numbers of the deleted versions.
    pub(crate) async fn delete_subject(&self, name: &str, is_permanent: bool) -> Outcome<Vec<i32>> {
        let subject = self.subject(name).await?;
        let has_live = subject.visible(false).next().is_some();
        if subject.versions.is_empty() {
            return Err(no_subject(name));
        } else if is_permanent && has_live {
            let reason = format!("Subject '{name}' was not deleted first before being permanently deleted");
            return Err(Code::SubjectNotSoftDeleted.because(reason));
        } else if !is_permanent && !has_live {
            let reason =
                format!("Subject '{name}' was soft deleted. Set permanent=true to delete permanently");
            return Err(Code::SubjectSoftDeleted.because(reason));
        }
        self.delete(name, &subject, &Vec::from_iter(subject.visible(is_permanent)), is_permanent).await
    }

    pub(crate) async fn delete_version(
        &self,
        name: &str,
        number: Option<i32>,
        is_permanent: bool,
    ) -> Outcome<i32> {
        let subject = self.subject(name).await?;
        let version = subject.version(name, number, is_permanent || number.is_some())?;
        let number = version.number;
        if is_permanent && !version.is_deleted {
            let reason = format!(
                "Subject '{name}' Version {number} was not deleted first before being permanently deleted"
            );
            return Err(Code::VersionNotSoftDeleted.because(reason));
        } else if !is_permanent && version.is_deleted {
            let reason = format!(
                "Subject '{name}' Version {number} was soft deleted. Set permanent=true to delete permanently"
            );
            return Err(Code::VersionSoftDeleted.because(reason));
        }
        self.delete(name, &subject, &[version], is_permanent).await.map(|_| number)
    }

    async fn delete(
        &self,
        name: &str,
        subject: &Subject,
        versions: &[&Version],
        is_permanent: bool,
    ) -> Outcome<Vec<i32>> {
        self.writable_mode(name, subject).await?;
        for version in versions {
            // A soft-deleted schema can still be read by its id, so it needs its references until it is gone.
            if let Some(id) = self.referrers(name, version.number, is_permanent)?.first() {
                return Err(Code::Referenced.because(format_args!(
                    "One or more references exist to version {} of subject '{name}', such as in schema {id}.",
                    version.number
                )));
            }
        }
        let is_selected = |stored: &Version| versions.iter().any(|version| version.token == stored.token);
        self.change_subject(name, |stored| {
            stored.versions.retain(|version| !(is_permanent && is_selected(version)));
            for version in &mut stored.versions {
                version.is_deleted |= is_selected(version);
            }
            // As in Confluent's registry, the settings end with the last version. An import keeps its mode.
            if stored.visible(false).next().is_none() && stored.settings.mode != Some(Mode::Import) {
                stored.settings = Settings::default();
            }
            Ok(())
        })
        .await?;
        for version in versions.iter().filter(|_| is_permanent) {
            self.unlink(version).await?;
        }
        Ok(versions.iter().map(|version| version.number).collect())
    }
}
