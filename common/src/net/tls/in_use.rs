//! Keeps TLS settings and open connections up to date with their files, and lists the certificates that this process has in use.
//!
//! The list belongs to the process, like its other `process` metrics. Every TLS server and client joins it by loading its
//! files, so none can be left out. Only the metrics read it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::TlsError;
use super::certificate::Validity;
use super::revocation::{OpenConnections, Presented, Verifier, Watched};
use crate::clock::{Clock, SystemClock};
use crate::net::Stream;
use crate::reloaded::{File, Reloadable};

/// Interval between checks of the open connections against the files.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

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
pub(in crate::net) struct TlsFiles<T> {
    loaded: Arc<Reloadable<Arc<Loaded<T>>, TlsError>>,
    open: Arc<OpenConnections>,
    checking: Once,
}

/// The settings from one version of the files.
pub(in crate::net) struct Settings<T> {
    pub(in crate::net) config: Arc<T>,
    /// The verifier in `config`, if that asks peers for a certificate.
    pub(in crate::net) verifier: Option<Arc<Verifier>>,
}

struct Loaded<T> {
    settings: Settings<T>,
    validities: Validities,
}

impl<T: Send + Sync + 'static> TlsFiles<T> {
    /// Reads the files and builds the settings. `make` receives the files in the given order. Blocks on file IO.
    pub(super) fn load(
        files: Vec<(PathBuf, FileKind)>,
        make: impl Fn(&[File]) -> Result<Settings<T>, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        let (paths, kinds): (Vec<_>, Vec<_>) = files.into_iter().unzip();
        let was_loaded = AtomicBool::new(false);
        let parse = move |files: &[File]| {
            let loaded = Loaded { settings: make(files)?, validities: validities_of(files, &kinds)? };
            let is_reload = was_loaded.swap(true, Ordering::Relaxed);
            match check_lists(files, &kinds) {
                // The previous contents would still trust what the new ones revoke or leave out.
                Err(error) if is_reload => tracing::error!(
                    %error,
                    "a revocation list is unreadable or matches no authority; the new file and its readable lists apply, but this process \
                     will not start again until the file is corrected"
                ),
                checked => checked?,
            }
            Ok(Arc::new(loaded))
        };
        let loaded = Arc::new(Reloadable::load(paths, parse)?);
        let mut in_use = IN_USE.lock();
        in_use.retain(|other| other.strong_count() > 0);
        in_use.push(Arc::<Reloadable<_, _>>::downgrade(&loaded));
        Ok(Self { loaded, open: Arc::default(), checking: Once::new() })
    }

    /// Returns the settings from the latest usable contents of the files. Blocks on file IO.
    pub(in crate::net) fn current(&self) -> Settings<T> {
        let Settings { config, verifier } = &self.loaded.current().settings;
        Settings { config: Arc::clone(config), verifier: verifier.clone() }
    }

    /// Returns a stream that fails once the files no longer trust its peer.
    pub(in crate::net) fn guard(&self, stream: Stream, presented: Option<Presented>) -> Stream {
        let Some(presented) = presented else { return stream };
        self.watch(&stream.peer, presented).guard(stream)
    }

    /// Checks a connection's certificate against the files from now on.
    pub(in crate::net) fn watch(&self, peer: &str, presented: Presented) -> Watched {
        self.checking.call_once(|| {
            tokio::spawn(check_connections(Arc::downgrade(&self.loaded), Arc::clone(&self.open)));
        });
        self.open.add(peer, presented)
    }
}

/// Checks the open connections for as long as their settings are in use.
async fn check_connections<T: Send + Sync + 'static>(
    loaded: Weak<Reloadable<Arc<Loaded<T>>, TlsError>>,
    open: Arc<OpenConnections>,
) {
    // The files are real even where the process's clock is not.
    let clock = SystemClock::default();
    loop {
        clock.sleep(CHECK_INTERVAL).await;
        let Some(loaded) = loaded.upgrade() else { return };
        let open = Arc::clone(&open);
        let check = move || {
            if let Some(verifier) = &loaded.current().settings.verifier {
                open.end_untrusted(verifier);
            }
        };
        // If the check panics, the panic hook has already reported it.
        _ = tokio::task::spawn_blocking(check).await;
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

fn check_lists(files: &[File], kinds: &[FileKind]) -> Result<(), TlsError> {
    let mut authorities = files.iter().zip(kinds).filter(|(_, kind)| **kind == FileKind::Authorities);
    authorities.try_for_each(|(file, _)| file.check_lists())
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
