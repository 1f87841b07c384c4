//! Policies as values: what operators have set for topics, in the form in which topics act on it. `table` has a row for each.
//!
//! `namespace` reads and follows the stored records; a topic asks a [`PolicySource`] when it is opened. This module must never know
//! where policies are stored, nor what a topic does with one.

mod auto_scale;
mod ceilings;
pub mod cleanup;
mod dead_letter;
pub(crate) mod entry_filters;
mod grants;
mod kind;
mod rate;
mod read;
mod source;
mod table;
mod values;

pub use auto_scale::{AUTO_SCALE, AutoScale, Traffic};
pub use ceilings::Ceilings;
pub use dead_letter::{DEAD_LETTER_POLICIES, DEAD_LETTER_POLICY, DeadLetterPolicies, DeadLetterPolicy};
pub use grants::{Action, GRANTS, Grants};
pub use kind::Kind;
pub use rate::Rate;
pub use read::pulsar_retention;
pub use source::{Fixed, PolicyError, PolicySource};
pub use table::{POLICIES, Policy, TopicPolicies};
pub use values::{AgeQuota, Inactive, Keeps, QuotaAction, RESOURCE_GROUP, ResourceGroup, StorageQuota};
