//! Serves the requests about subjects, versions and schemas.

use magnetar_broker_metadata::access::rules::Operation;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Call;
use crate::candidate::Candidate;
use crate::error::{Code, Outcome};
use crate::formats::Parsed;
use crate::records::{Definition, Format, Reference, Schema, Version};
use crate::registry::no_subject;
use crate::writing::Wanted;

/// Maximum size of the schemas in one list.
const LIST_BYTES_MAX: usize = 16 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Sent {
    schema: String,
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
    id: Option<i64>,
    version: Option<i32>,
    #[serde(default)]
    metadata: Value,
    #[serde(default)]
    rule_set: Value,
}

/// Returns whether a value has nothing but nulls and empty lists and objects.
pub(super) fn is_blank(value: &Value) -> bool {
    match value {
        Value::Object(object) => object.values().all(is_blank),
        Value::Array(items) => items.is_empty(),
        other => other.is_null(),
    }
}

/// Parses the number of a version. The result is `None` for the latest.
fn number_of(text: &str) -> Outcome<Option<i32>> {
    if text == "-1" || text.eq_ignore_ascii_case("latest") {
        return Ok(None);
    }
    text.parse().ok().filter(|number| *number > 0).map(Some).ok_or_else(|| {
        Code::InvalidVersion.because(format_args!(
            "The specified version '{text}' is not a valid version id. Allowed values are between [1, 2^31-1] and the string \"latest\""
        ))
    })
}

fn id_of(text: &str) -> Outcome<u32> {
    text.parse().map_err(|_| Code::NoSchema.because(format_args!("Schema {text} not found")))
}

impl Call<'_> {
    async fn sent(&self) -> Outcome<(Candidate, Wanted)> {
        let sent: Sent = self.json(Code::InvalidSchema)?;
        // A rule may encrypt fields, so it must not be dropped silently.
        if !is_blank(&sent.metadata) || !is_blank(&sent.rule_set) {
            return Err(
                Code::InvalidSchema.because("Magnetar stores no metadata and no rules with a schema.")
            );
        }
        let kind = match sent.schema_type.filter(|name| !name.is_empty()) {
            None => Format::Avro,
            Some(name) => Format::deserialize(json!(name))
                .map_err(|_| Code::InvalidSchema.because(format_args!("Invalid schema type {name}")))?,
        };
        let definition =
            Definition { kind, text: sent.schema, references: sent.references.unwrap_or_default() };
        let wanted = Wanted {
            id: sent.id.filter(|id| *id > 0).map(|id| u32::try_from(id).unwrap_or(u32::MAX)),
            number: sent.version.filter(|number| *number > 0),
        };
        Ok((self.registry.candidate(definition).await?, wanted))
    }

    async fn view(&self, schema: &Schema) -> Outcome<Value> {
        let definition = &schema.definition;
        let mut view = json!({ "schema": definition.text });
        if definition.kind == Format::Protobuf
            && self.query.get("format").is_some_and(|format| format == "serialized")
        {
            let closure = self.registry.closure(definition.clone(), false).await?;
            view["schema"] =
                json!(self.registry.compute(move || Ok(Parsed::new(&closure)?.serialized())).await?);
        }
        view["schemaType"] = json!(definition.kind);
        if !definition.references.is_empty() {
            view["references"] = json!(definition.references);
        }
        Ok(view)
    }

    async fn version_view(&self, name: &str, version: &Version) -> Outcome<Value> {
        let mut view = self.view(&*self.registry.schema(version.id).await?).await?;
        view["subject"] = json!(name);
        view["version"] = json!(version.number);
        view["id"] = json!(version.id);
        if version.is_deleted {
            view["deleted"] = json!(true);
        }
        Ok(view)
    }

    fn prefix(&self) -> &str {
        // This prefix stands for all subjects of all contexts.
        self.query.get("subjectPrefix").map_or("", |prefix| prefix.strip_prefix(":*:").unwrap_or(prefix))
    }

    pub(super) async fn list_schemas(&self) -> Outcome<Value> {
        let subjects = self.registry.subjects(self.prefix()).await?;
        let mut versions = Vec::new();
        for subject in &subjects {
            let mut visible = Vec::from_iter(subject.visible(self.flag("deleted")));
            if self.flag("latestOnly") {
                visible = Vec::from_iter(visible.pop());
            }
            versions.extend(visible.into_iter().map(|version| (&subject.name, version)));
        }
        let mut views = Vec::new();
        let mut bytes = 0;
        for (name, version) in Vec::from_iter(self.page(versions)) {
            let view = self.version_view(name, version).await?;
            bytes += view["schema"].as_str().map_or(0, str::len);
            if bytes > LIST_BYTES_MAX {
                return Err(Code::BadRequest
                    .because("The list is too large; use subjectPrefix, or offset and limit."));
            }
            views.push(view);
        }
        Ok(views.into())
    }

    pub(super) async fn show_schema(&self, id: &str) -> Outcome<Value> {
        let likely = self.query.get("subject").map(String::as_str);
        let mut view = self.view(&*self.registry.readable_schema(id_of(id)?, likely).await?).await?;
        if self.flag("fetchMaxId") {
            view["maxId"] = json!(self.registry.root().await?.last_id);
        }
        Ok(view)
    }

    /// Lists the subjects that use a schema, or their versions.
    pub(super) async fn list_users(&self, id: &str, has_versions: bool) -> Outcome<Value> {
        let id = id_of(id)?;
        self.registry.current::<Schema>(&id.to_string()).await?;
        let schema = self.registry.readable_schema(id, None).await?;
        let mut users = Vec::new();
        for name in &self.registry.subjects_of(&schema)? {
            if !self.registry.may_read(name).await? {
                continue;
            }
            // Thousands of subjects cannot each be read again.
            let subject = if schema.is_shared {
                self.registry.known_subject(name)?
            } else {
                self.registry.subject(name).await?
            };
            if let Some(version) = subject.visible(self.flag("deleted")).rfind(|version| version.id == id) {
                users.push(if has_versions {
                    json!({ "subject": name, "version": version.number })
                } else {
                    json!(name)
                });
            }
        }
        Ok(self.page(users).collect())
    }

    pub(super) async fn list_subjects(&self) -> Outcome<Value> {
        let mut subjects = self.registry.subjects(self.prefix()).await?;
        subjects.retain(|subject| match subject.visible(false).next() {
            Some(_) => !self.flag("deletedOnly"),
            None => !subject.versions.is_empty() && (self.flag("deleted") || self.flag("deletedOnly")),
        });
        Ok(self.page(subjects).map(|subject| subject.name.clone()).collect())
    }

    pub(super) async fn list_versions(&self, name: &str) -> Outcome<Value> {
        self.registry.check(name, Operation::Read).await?;
        let subject = self.registry.subject(name).await?;
        let only_deleted = self.flag("deletedOnly");
        let visible = subject.visible(self.flag("deleted") || only_deleted);
        let numbers = Vec::from_iter(
            visible.filter(|version| version.is_deleted || !only_deleted).map(|version| version.number),
        );
        if numbers.is_empty() {
            return Err(no_subject(name));
        }
        Ok(self.page(numbers).collect())
    }

    pub(super) async fn show_version(&self, name: &str, version: &str) -> Outcome<Value> {
        self.registry.check(name, Operation::Read).await?;
        let number = number_of(version)?;
        let subject = self.registry.subject(name).await?;
        self.version_view(name, subject.version(name, number, self.flag("deleted"))?).await
    }

    pub(super) async fn list_referrers(&self, name: &str, version: &str) -> Outcome<Value> {
        self.registry.check(name, Operation::Read).await?;
        let number = self.registry.subject(name).await?.version(name, number_of(version)?, true)?.number;
        Ok(self.page(self.registry.referrers(name, number, false)?).collect())
    }

    pub(super) async fn look_up(&self, name: &str) -> Outcome<Value> {
        self.registry.check(name, Operation::Read).await?;
        let subject = self.registry.subject(name).await?;
        subject.version(name, None, self.flag("deleted"))?;
        let found = self.registry.find(&subject, &self.sent().await?.0, self.flag("deleted")).await?;
        self.version_view(name, &found.ok_or_else(|| Code::NoSchema.because("Schema not found"))?).await
    }

    pub(super) async fn register(&self, name: &str) -> Outcome<Value> {
        self.registry.check(name, Operation::Read).await?;
        let (candidate, wanted) = self.sent().await?;
        // A producer that must not write a schema can still use the stored versions.
        let known = self.registry.find(&*self.registry.subject(name).await?, &candidate, false).await?;
        if let Some(known) = known.filter(|_| wanted.id.is_none()) {
            return self.version_view(name, &known).await;
        }
        self.registry.check(name, Operation::Write).await?;
        self.version_view(name, &self.registry.register(name, &candidate, wanted).await?).await
    }

    pub(super) async fn test(&self, name: &str, version: Option<&str>) -> Outcome<Value> {
        self.registry.check(name, Operation::Read).await?;
        let subject = self.registry.subject(name).await?;
        let only = match version.map(number_of).transpose()?.flatten() {
            Some(number) if subject.versions.is_empty() => {
                return Err(Code::NoVersion.because(format_args!("Version {number} not found.")));
            }
            Some(number) => Some(subject.version(name, Some(number), false)?),
            None => subject.visible(false).next_back().filter(|_| version.is_some()),
        };
        let reason = self.registry.incompatibility(&subject, &self.sent().await?.0, only).await?;
        let mut verdict = json!({ "is_compatible": reason.is_none() });
        if self.flag("verbose") {
            verdict["messages"] = Value::from_iter(reason);
        }
        Ok(verdict)
    }

    pub(super) async fn delete(&self, name: &str, version: Option<&str>) -> Outcome<Value> {
        self.registry.check(name, Operation::Delete).await?;
        let is_permanent = self.flag("permanent");
        Ok(match version {
            None => json!(self.registry.delete_subject(name, is_permanent).await?),
            Some(version) => {
                json!(self.registry.delete_version(name, number_of(version)?, is_permanent).await?)
            }
        })
    }
}
