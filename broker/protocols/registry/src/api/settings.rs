//! Serves the compatibility level and the mode of a subject, or of the whole registry.

use magnetar_broker_metadata::access::Permission;
use magnetar_broker_metadata::access::rules::Operation;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::Call;
use super::subjects::is_blank;
use crate::error::{Code, Outcome};
use crate::records::{Level, Mode, Root, Settings, Subject};
use crate::registry::{ROOT_NAME, no_subject};

fn parse<T: DeserializeOwned>(value: &Value) -> Option<T> {
    T::deserialize(json!(value.as_str()?.to_uppercase())).ok()
}

impl Call<'_> {
    /// Checks the permission, and returns the subject and its own settings, or an empty subject and those of the registry.
    async fn settings(&self, method: &str, name: Option<&str>) -> Outcome<(Subject, Settings)> {
        let registry = &self.registry;
        let Some(name) = name else {
            if method != "GET" {
                let permission = Permission::Administer(registry.namespace.tenant().into());
                registry.service.access.check(registry.caller, &permission).await?;
            }
            return Ok((Subject::default(), registry.root().await?.settings));
        };
        registry.check(name, if method == "GET" { Operation::Read } else { Operation::AlterConfigs }).await?;
        let subject = registry.subject(name).await?;
        Ok((Subject::clone(&subject), subject.settings))
    }

    async fn change_settings(&self, name: Option<&str>, edit: impl Fn(&mut Settings) + Sync) -> Outcome<()> {
        let edit = |settings: &mut Settings| {
            edit(settings);
            Ok(())
        };
        match name {
            Some(name) => self.registry.change_subject(name, |subject| edit(&mut subject.settings)).await,
            None => self.registry.change(ROOT_NAME, |root: &mut Root| edit(&mut root.settings)).await,
        }
    }

    pub(super) async fn level(&self, method: &str, name: Option<&str>) -> Outcome<Value> {
        let (subject, own) = self.settings(method, name).await?;
        let effective = self.registry.settings_of(&subject).await?.0;
        if method != "GET" {
            self.registry.writable_mode(name.unwrap_or("*"), &subject).await?;
        }
        match (method, name.filter(|_| own.level.is_none())) {
            ("GET", Some(name)) if !self.flag("defaultToGlobal") => {
                let reason = format!("Subject '{name}' does not have subject-level compatibility configured");
                Err(Code::NoCompatibility.because(reason))
            }
            ("GET", _) => Ok(json!({ "compatibilityLevel": effective })),
            ("DELETE", Some(name)) => Err(no_subject(name)),
            ("DELETE", None) => {
                self.change_settings(name, |settings| settings.level = None).await?;
                Ok(json!({ "compatibilityLevel": effective }))
            }
            _ => {
                let mut sent: Map<String, Value> = self.json(Code::InvalidCompatibility)?;
                // Equivalent schemas always share their id, so `normalize` makes no difference.
                sent.remove("normalize");
                let level =
                    sent.remove("compatibility").or(sent.remove("compatibilityLevel")).unwrap_or_default();
                if let Some((other, _)) = sent.iter().find(|(_, value)| !is_blank(value) && **value != false)
                {
                    return Err(Code::InvalidCompatibility
                        .because(format_args!("Magnetar does not have the setting {other:?}.")));
                }
                if level.is_null() {
                    return Ok(json!({ "compatibility": effective }));
                }
                let level = parse::<Level>(&level).ok_or_else(|| {
                    Code::InvalidCompatibility.because(
                        "Invalid compatibility level. Valid values are none, backward, forward, full, backward_transitive, \
                         forward_transitive, and full_transitive",
                    )
                })?;
                self.change_settings(name, |settings| settings.level = Some(level)).await?;
                Ok(json!({ "compatibility": level }))
            }
        }
    }

    pub(super) async fn mode(&self, method: &str, name: Option<&str>) -> Outcome<Value> {
        let (subject, own) = self.settings(method, name).await?;
        let mut mode = self.registry.settings_of(&subject).await?.1;
        match (method, name.filter(|_| own.mode.is_none())) {
            ("GET", Some(name)) if !self.flag("defaultToGlobal") => {
                return Err(Code::NoMode
                    .because(format_args!("Subject '{name}' does not have subject-level mode configured")));
            }
            ("GET", _) => {}
            ("DELETE", Some(name)) => return Err(no_subject(name)),
            ("DELETE", None) => self.change_settings(name, |settings| settings.mode = None).await?,
            _ => {
                let invalid = || {
                    Code::InvalidMode
                        .because("Invalid mode. Valid values are READWRITE, READONLY, and IMPORT.")
                };
                let wanted =
                    parse::<Mode>(&self.json::<Value>(Code::InvalidMode)?["mode"]).ok_or_else(invalid)?;
                let is_used = match name {
                    Some(_) => subject.visible(false).next().is_some(),
                    None => self
                        .registry
                        .subjects("")
                        .await?
                        .iter()
                        .any(|subject| subject.visible(false).next().is_some()),
                };
                if wanted == Mode::Import && mode != Mode::Import && is_used && !self.flag("force") {
                    return Err(Code::NotPermitted
                        .because("Cannot import since found existing subjects; add ?force=true"));
                }
                mode = wanted;
                self.change_settings(name, |settings| settings.mode = Some(wanted)).await?;
            }
        }
        Ok(json!({ "mode": mode }))
    }
}
