//! Encodes and decodes the records that BookKeeper keeps in the metadata store: ledger metadata and bookie
//! registrations.
//!
//! The ledger client, bookie registration and garbage collection use this module. It must never access the
//! metadata store or decide a ledger's state.

mod ledger_metadata;

pub use generated::{
    BookieServiceInfoFormat, LedgerMetadataFormat, bookie_service_info_format, ledger_metadata_format,
};
pub use ledger_metadata::{LedgerMetadata, LedgerMetadataError, LedgerState};

#[allow(
    clippy::all,
    clippy::pedantic,
    unreachable_pub,
    unused_qualifications,
    rustdoc::all,
    reason = "generated"
)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/magnetar.ledger_metadata.rs"));
}
