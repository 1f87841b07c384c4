//! Bookies within a test's process: real ones, each over a folder of its own, with the metadata store in memory.
//!
//! Used by the tests of the ledger client and the broker. It must never know ledgers: that would make the ledger client's
//! tests depend on what they test.

use std::path::PathBuf;
use std::sync::Arc;

use magnetar_bookie::{Bookie, Config, StartError, Welcome};
use magnetar_common::Environment;
use magnetar_common::metadata::{MemoryStore, SharedMetadata};
use magnetar_proto_bookkeeper::BookieId;
use tempfile::TempDir;

type Configure = Box<dyn Fn(&mut Config) + Send + Sync>;

/// Bookies by number. What a stopped one has stored stays until all of them are dropped.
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

    /// Starts a bookie, over what it left when it was stopped; a new one with the next number.
    pub async fn start_bookie(&mut self, number: usize) {
        self.start_bookie_if(number, Box::new(|_| Box::pin(async { Ok(()) }))).await.expect("a bookie");
    }

    /// The same, if it is `welcome`.
    pub async fn start_bookie_if(&mut self, number: usize, welcome: Welcome) -> Result<(), StartError> {
        let dir = self.dir_of(number);
        let mut config = Config::new(dir.join("journal"), vec![dir.join("ledgers")]);
        config.bookie_id = Some(Self::id(number));
        (self.configure)(&mut config);
        let (metadata, env) = (self.metadata.clone(), Environment::system());
        let bookie = Bookie::start_if_welcome(config, metadata, env, welcome).await?;
        if number == self.bookies.len() {
            self.bookies.push(None);
        }
        self.bookies[number] = Some(bookie);
        Ok(())
    }

    pub async fn stop(&mut self, number: usize) {
        self.bookies[number].take().expect("running").shutdown().await.expect("a clean end");
    }

    /// Stops those that run.
    pub async fn stop_all(mut self) {
        for number in 0..self.bookies.len() {
            if self.is_running(number) {
                self.stop(number).await;
            }
        }
    }

    pub fn id(number: usize) -> BookieId {
        BookieId::new(&format!("bookie-{number}")).expect("an id")
    }

    /// Where a bookie stores everything.
    pub fn dir_of(&self, number: usize) -> PathBuf {
        self.dir.path().join(number.to_string())
    }

    pub fn bookie(&self, number: usize) -> &Bookie {
        self.bookies[number].as_ref().expect("running")
    }

    pub fn is_running(&self, number: usize) -> bool {
        self.bookies[number].is_some()
    }

    /// How many there are, running or stopped.
    pub fn count(&self) -> usize {
        self.bookies.len()
    }

    pub fn running(&self) -> impl Iterator<Item = &Bookie> {
        self.bookies.iter().flatten()
    }
}
