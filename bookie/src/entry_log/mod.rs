//! Reads and writes entry logs: immutable files of entries, each with its own index. A log is either sorted by
//! ledger id and entry id, or an [`adopted`] journal segment. The flush thread writes them. The engine reads
//! entries from them and rebuilds its index from them at startup. This module must never know about the write
//! cache, which ledgers still exist, or anything of the journal beyond its file format.

pub(crate) mod adopted;
mod extent;
pub(crate) mod format;
#[cfg(test)]
mod measure;
mod reader;
mod salvage;
mod scan;
mod tails;
mod window;
mod writer;

pub(crate) use self::extent::Extent;
pub use self::format::FormatError;
pub(crate) use self::format::Run;
pub use self::reader::OpenError;
pub(crate) use self::reader::{Log, Unreadable};
pub(crate) use self::scan::{Found, Scan, ScanItem};
pub(crate) use self::window::Window;
#[cfg(test)]
pub(crate) use self::writer::write;
pub(crate) use self::writer::{CHUNK_BYTES, Pace, Writer};
