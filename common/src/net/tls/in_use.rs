//! Keeps TLS settings up to date with their files, and lists the certificates that this process has in use.
//!
//! The list belongs to the process, like its other `process` metrics. Every TLS server and client joins it by loading its
//! files, so none can be left out. Only the metrics read it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::TlsError;
use super::certificate::Validity;
use crate::reloaded::{File, Reloadable};

static IN_USE: Mutex<Vec<Weak<dyn HasCertificates>>> = Mutex::new(Vec::new());

/// The purpose of a TLS file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileKind {
    /// The certificate that this process presents, followed by any intermediate certificates.
    Certificate,
    /// The CAs that this process trusts.
    Authorities,
    Key,
}

/// The validity of each file of certificates. It is `None` if the dates cannot be parsed.
pub(crate) type Validities = BTreeMap<(PathBuf, FileKind), Option<Validity>>;

/// TLS settings that follow their files. Their certificates count as in use until this value is dropped.
pub(in crate::net) struct TlsFiles<T>(Arc<Reloadable<Arc<Loaded<T>>, TlsError>>);

struct Loaded<T> {
    settings: Arc<T>,
    validities: Validities,
}

impl<T: Send + Sync + 'static> TlsFiles<T> {
    /// Reads the files and builds the settings. `make` receives the files in the given order. Blocks on file IO.
    pub(super) fn load(
        files: Vec<(PathBuf, FileKind)>,
        make: impl Fn(&[File]) -> Result<Arc<T>, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        let (paths, kinds): (Vec<_>, Vec<_>) = files.into_iter().unzip();
        let parse = move |files: &[File]| {
            Ok(Arc::new(Loaded { settings: make(files)?, validities: validities_of(files, &kinds)? }))
        };
        let loaded = Arc::new(Reloadable::load(paths, parse)?);
        let mut in_use = IN_USE.lock();
        in_use.retain(|other| other.strong_count() > 0);
        in_use.push(Arc::<Reloadable<_, _>>::downgrade(&loaded));
        Ok(Self(loaded))
    }

    /// Returns the settings from the latest usable contents of the files. Blocks on file IO.
    pub(in crate::net) fn current(&self) -> Arc<T> {
        Arc::clone(&self.0.current().settings)
    }
}

trait HasCertificates: Send + Sync {
    fn validities(&self) -> Validities;
}

impl<T: Send + Sync> HasCertificates for Reloadable<Arc<Loaded<T>>, TlsError> {
    fn validities(&self) -> Validities {
        self.current().validities.clone()
    }
}

/// Returns the validity of what the next handshakes would use, so a replacement that was rejected does not count. Blocks on
/// file IO.
pub(crate) fn certificates_in_use() -> Validities {
    let in_use: Vec<_> = IN_USE.lock().iter().filter_map(Weak::upgrade).collect();
    let mut all = Validities::new();
    for settings in in_use {
        for (file, validity) in settings.validities() {
            // Two users of a file differ if another file of one of them is unusable. `None` sorts first.
            let earliest = all.entry(file).or_insert(validity);
            *earliest = validity.min(*earliest);
        }
    }
    all
}

fn validities_of(files: &[File], kinds: &[FileKind]) -> Result<Validities, TlsError> {
    let mut validities = Validities::new();
    for (file, kind) in files.iter().zip(kinds) {
        let validity = match kind {
            // A chain needs each of its certificates, and one trusted CA is enough.
            FileKind::Certificate => file.certificates()?.iter().map(|der| Validity::parse(der)).min(),
            FileKind::Authorities => file.certificates()?.iter().map(|der| Validity::parse(der)).max(),
            FileKind::Key => continue,
        };
        validities.insert((file.path.clone(), *kind), validity.flatten());
    }
    Ok(validities)
}
