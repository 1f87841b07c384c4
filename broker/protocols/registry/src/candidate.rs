//! Checks the definition that a client sends, and finds the stored schemas that equal it.

use std::sync::Arc;

use crate::error::Outcome;
use crate::formats::{Closure, Extras, Parsed};
use crate::records::{Definition, Format, Schema, Subject, Version};
use crate::registry::Registry;

/// A definition that has been checked, in the form in which it is stored.
pub(crate) struct Candidate {
    pub(crate) definition: Definition,
    pub(crate) fingerprint: String,
    pub(crate) parsed: Arc<Parsed>,
    /// Whether it has arrived as a Protobuf descriptor, of which the stored text keeps only the types.
    is_outline: bool,
}

impl Registry<'_> {
    pub(crate) async fn candidate(&self, definition: Definition) -> Outcome<Candidate> {
        let closure = self.closure(definition, true).await?;
        self.compute(move || {
            let is_outline = closure.definition.is_descriptor();
            let closure = Closure { definition: closure.definition.into_stored()?, ..closure };
            let parsed = Parsed::new(&closure)?;
            Ok(Candidate {
                fingerprint: parsed.fingerprint(&closure.definition),
                parsed: Arc::new(parsed),
                definition: closure.definition,
                is_outline,
            })
        })
        .await
    }

    pub(crate) async fn is_same(&self, candidate: &Candidate, schema: &Schema) -> Outcome<bool> {
        if schema.fingerprint != candidate.fingerprint {
            return Ok(false);
        }
        let sent = &candidate.definition;
        if sent.kind != Format::Protobuf || candidate.is_outline || sent.text == schema.definition.text {
            return Ok(true);
        }
        let texts = [sent.text.clone(), schema.definition.text.clone()];
        self.compute(move || Ok(Extras::of(&texts[0]) == Extras::of(&texts[1]))).await
    }

    /// Returns whether a schema has the types and the references of a candidate that has lost everything else.
    async fn has_outline_of(&self, candidate: &Candidate, schema: &Schema) -> Outcome<bool> {
        let stored = &schema.definition;
        if stored.kind != Format::Protobuf
            || stored.sorted_references() != candidate.definition.sorted_references()
        {
            return Ok(false);
        }
        let closure = self.closure(stored.clone(), false).await?;
        let sent = Arc::clone(&candidate.parsed);
        self.compute(move || Ok(Parsed::new(&closure)?.outline() == sent.outline())).await
    }

    /// Returns the latest of a subject's versions whose schema is equivalent to the candidate.
    pub(crate) async fn find(
        &self,
        subject: &Subject,
        candidate: &Candidate,
        includes_deleted: bool,
    ) -> Outcome<Option<Version>> {
        for version in subject.visible(includes_deleted).rev() {
            if self.is_same(candidate, &*self.schema(version.id).await?).await? {
                return Ok(Some(version.clone()));
            }
        }
        for version in subject.visible(includes_deleted).rev().filter(|_| candidate.is_outline) {
            if self.has_outline_of(candidate, &*self.schema(version.id).await?).await? {
                return Ok(Some(version.clone()));
            }
        }
        Ok(None)
    }
}
