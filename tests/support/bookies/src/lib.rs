//! Runs real bookies inside a test's process, each with its own directory, and with an in-memory metadata
//! store.
//!
//! The tests of the ledger client and the broker use this crate. It must not know about ledgers, because the
//! ledger client's tests would then depend on the code that they test.

use std::path::PathBuf;
use std::sync::Arc;

use magnetar_bookie::{Bookie, Config, StartError};
use magnetar_common::Environment;
use magnetar_common::metadata::{MemoryStore, SharedMetadata};
use magnetar_proto_bookkeeper::BookieId;
use tempfile::TempDir;

type Configure = Box<dyn Fn(&mut Config) + Send + Sync>;

/// A set of bookies, addressed by number. The data of a stopped bookie is kept until the set is dropped.
pub struct Bookies {
    pub metadata: SharedMetadata,
    bookies: Vec<Option<Bookie>>,
    configure: Configure,
    dir: TempDir,
}

impl Bookies {
    pub async fn start(count: usize) -> Self {
        Self::start_with(count, |_| ()).await
    }

    pub async fn start_with(count: usize, configure: impl Fn(&mut Config) + Send + Sync + 'static) -> Self {
        let mut bookies = Self {
            metadata: Arc::new(MemoryStore::new()),
            bookies: Vec::new(),
            configure: Box::new(configure),
            dir: tempfile::tempdir().expect("a directory"),
        };
        for number in 0..count {
            bookies.start_bookie(number).await;
        }
        bookies
    }

    /// Restarts a stopped bookie with its existing data, or starts a new bookie if `number` is the next
    /// unused one.
    pub async fn start_bookie(&mut self, number: usize) {
        self.try_start_bookie(number).await.expect("the bookie starts");
    }

    /// Starts a bookie like [`start_bookie`](Self::start_bookie), but returns the error if it does not start.
    pub async fn try_start_bookie(&mut self, number: usize) -> Result<(), StartError> {
        let dir = self.dir_of(number);
        let mut config = Config::new(dir.join("journal"), vec![dir.join("ledgers")]);
        config.bookie_id = Some(Self::id(number));
        config.restores_registration = false;
        (self.configure)(&mut config);
        let metadata = self.metadata.clone();
        let env = Environment::system();
        let bookie = Bookie::start(config, metadata, env).await?;
        if number == self.bookies.len() {
            self.bookies.push(None);
        }
        self.bookies[number] = Some(bookie);
        Ok(())
    }

    pub async fn stop(&mut self, number: usize) {
        self.bookies[number]
            .take()
            .expect("running")
            .shutdown()
            .await
            .expect("the bookie shuts down cleanly");
    }

    /// Stops all running bookies.
    pub async fn stop_all(mut self) {
        for number in 0..self.bookies.len() {
            if self.is_running(number) {
                self.stop(number).await;
            }
        }
    }

    pub fn id(number: usize) -> BookieId {
        BookieId::new(&format!("bookie-{number}")).expect("the bookie id is valid")
    }

    /// Returns the data directory of a bookie.
    pub fn dir_of(&self, number: usize) -> PathBuf {
        self.dir.path().join(number.to_string())
    }

    pub fn bookie(&self, number: usize) -> &Bookie {
        self.bookies[number].as_ref().expect("running")
    }

    pub fn is_running(&self, number: usize) -> bool {
        self.bookies[number].is_some()
    }

    /// Returns the number of bookies, including stopped ones.
    pub fn count(&self) -> usize {
        self.bookies.len()
    }

    pub fn running(&self) -> impl Iterator<Item = &Bookie> {
        self.bookies.iter().flatten()
    }
}
