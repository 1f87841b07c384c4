//! Values made of files, and made anew when the files change: certificates, keys, passwords.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// A file as it was read.
#[derive(PartialEq, Eq)]
pub(crate) struct File {
    pub(crate) path: PathBuf,
    pub(crate) bytes: Vec<u8>,
}

pub(crate) struct Unreadable {
    pub(crate) path: PathBuf,
    pub(crate) source: io::Error,
}

impl File {
    pub(crate) fn read(path: &Path) -> Result<Self, Unreadable> {
        let bytes = std::fs::read(path).map_err(|source| Unreadable { path: path.to_owned(), source })?;
        Ok(Self { path: path.to_owned(), bytes })
    }
}

type Make<T, E> = dyn Fn(&[File]) -> Result<T, E> + Send + Sync;

/// Replaced files count from the next look on. Files that cannot be used leave the last value in force: they may be replaced one
/// after the other.
pub(crate) struct FromFiles<T, E> {
    paths: Vec<PathBuf>,
    make: Box<Make<T, E>>,
    /// With the files that it was made of.
    pub(crate) made: Mutex<(Vec<File>, T)>,
}

impl<T: Clone, E: From<Unreadable> + Display> FromFiles<T, E> {
    /// `make` gets the files in the order of `paths`.
    pub(crate) fn load(
        paths: Vec<PathBuf>,
        make: impl Fn(&[File]) -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Self, E> {
        let files = read_all(&paths)?;
        let made = make(&files)?;
        Ok(Self { paths, make: Box::new(make), made: Mutex::new((files, made)) })
    }

    /// Reads the files and gives the value for them. Blocks for as long as the file system does.
    pub(crate) fn current(&self) -> T {
        let files = read_all(&self.paths).map_err(E::from);
        let mut made = self.made.lock();
        if !files.as_ref().is_ok_and(|files| *files == made.0) {
            match files.and_then(|files| Ok(((self.make)(&files)?, files))) {
                Ok((value, files)) => {
                    tracing::info!(files = ?self.paths, "using the changed files");
                    *made = (files, value);
                }
                Err(error) => tracing::warn!(%error, "keeping what the files held before"),
            }
        }
        made.1.clone()
    }
}

fn read_all(paths: &[PathBuf]) -> Result<Vec<File>, Unreadable> {
    paths.iter().map(|path| File::read(path)).collect()
}
