//! Creates, verifies, restores and prunes backups, and exports and imports definitions.
//!
//! ```text
//! backups/manifests/<id>        written last: a backup exists once its manifest does
//! backups/parts/<id>/contents   the definitions, the groups' offsets and the names of the index's chunks
//! backups/parts/<id>/index-…    a chunk of the index, which names the images of some topics
//! backups/parts/<id>/<number>   the image of a topic
//! backups/parts/<id>/draft-…    an image that is needed only while the backup runs
//! backups/ledgers/<topic>/…     the ledgers, which all backups of the store share
//! backups/restored/<id>         a notice that a cluster reads its ledgers from this backup
//! ```
//! A backup writes only the images and chunks that have changed, and refers to those in the folders of earlier backups.
//! They stay there for as long as any backup needs them.
//!
//! The broker that gets an operator's request runs the job, and each topic's owner copies its topic. A job can be
//! cancelled at any point, and is resumed by running it again.

mod base;
mod catalog;
mod copies;
mod create;
mod definitions;
mod detach;
mod error;
pub mod guards;
mod hold;
mod index;
mod job;
mod moment;
mod namesakes;
mod peers;
mod pools;
mod prune;
mod registries;
mod restore;
mod schedule;
mod secrets;
mod selection;
mod surroundings;
mod survey;
mod tenant_export;

pub use catalog::{Manifest, Problem, list};
pub use create::create;
pub use definitions::{Definitions, Imported, export, import};
pub use detach::{DetachRestored, Detached, detach};
pub use error::BackupError;
pub use job::{Job, Progress, is_restoring};
pub use peers::{PeerRequest, STEP, serve_peer};
pub use prune::{Keep, Pruned, prune, verify};
pub use restore::restore;
pub use schedule::{Schedule, ScheduleStatus, ScheduledBackups, end_schedule, schedule_status, set_schedule};
pub use selection::Selection;
pub use tenant_export::export_tenant;
