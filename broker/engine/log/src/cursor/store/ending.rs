//! Closes and deletes a cursor.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, pending, ready};
use magnetar_common::metadata::{Expect, MetadataError, Op};

use super::{CursorStore, StoredCursor};
use crate::cursor::error::CursorError;
use crate::cursor::repeating::Failures;
use crate::cursor::snapshot::Snapshot;
use crate::managed_ledger::{MlConfig, MlEnv, transact_deleting};

impl CursorStore {
    /// Persists the final snapshot and closes the cursor. A small snapshot is written to the metadata store,
    /// where the next owner reads it fastest. `unused_since_ms` is the time since which the cursor has had no
    /// consumer.
    #[magnetar_common::boxed]
    pub async fn close(self, snapshot: Snapshot, unused_since_ms: u64) -> Result<(), CursorError> {
        let now = self.env.clock.now();
        // No deadline forces a large state into the metadata store.
        let closing_since = if self.is_small(&snapshot) { ready(now).boxed() } else { pending().boxed() };
        self.close_by(snapshot, unused_since_ms, closing_since).await
    }

    /// Closes the cursor like [`Self::close`]. `closing_since` is the time at which the topic began to close, so that
    /// all its cursors share one deadline for slow bookies.
    #[magnetar_common::boxed]
    pub async fn close_with_topic(
        self,
        snapshot: Snapshot,
        unused_since_ms: u64,
        closing_since: Duration,
    ) -> Result<(), CursorError> {
        self.close_by(snapshot, unused_since_ms, ready(closing_since).boxed()).await
    }

    async fn close_by(
        mut self,
        snapshot: Snapshot,
        unused_since_ms: u64,
        closing_since: BoxFuture<'static, Duration>,
    ) -> Result<(), CursorError> {
        self.unused_since_ms = Some(unused_since_ms);
        if self.fits_head(&snapshot) {
            return self.write_final_head(snapshot).await;
        }
        if let Some(writer) = self.writer.get_mut() {
            writer.prepare_close(&snapshot);
        }
        let version = self.version;
        self.persist_until_closing(snapshot.clone(), closing_since).await?;
        if self.version == version {
            // `unused_since_ms` is stored only in the head, which `persist` did not rewrite.
            self.rewrite_head(snapshot).await?;
        }
        if let Some(writer) = self.writer.get_mut().take() {
            writer.close().await?;
        }
        Ok(())
    }

    /// Deletes the cursor and its ledger. The deletion is durable when this returns.
    ///
    /// After an error that is not final, the cursor may or may not exist, and the caller may retry. Other
    /// operations then succeed if the cursor still exists, and return a final error if it does not.
    #[magnetar_common::boxed]
    pub async fn delete(&mut self) -> Result<(), CursorError> {
        *self.writer.get_mut() = None;
        let head = Op::Delete { key: self.key.clone(), expect: Expect::Version(self.version) };
        match transact_deleting(&self.env.metadata, vec![head], &self.ledgers()).await {
            Ok(_) | Err(MetadataError::NotFound { .. }) => {}
            // The cursor may have been deleted by this attempt, by an earlier attempt whose response was
            // lost, or by another owner.
            Err(error) => match (self.env.metadata.get(&self.key).await, error) {
                (Ok(None), _) => {}
                (Ok(Some(_)), MetadataError::Conflict { .. }) => {
                    return Err(CursorError::Fenced(self.name.clone()));
                }
                (_, error) => return Err(error.into()),
            },
        }
        self.ledger = None;
        self.next_ledger = None;
        Ok(())
    }

    /// Works like [`Self::delete`], but waits for a metadata store that has fallen silent. An open topic must know whether
    /// its cursor exists.
    #[magnetar_common::boxed]
    pub async fn delete_through_outage(&mut self) -> Result<(), CursorError> {
        let mut failures = Failures::default();
        loop {
            let Err(error) = self.delete().await else { return Ok(()) };
            if !failures.must_repeat(&self.env, &self.key, &error).await {
                return Err(error);
            }
        }
    }

    /// Deletes a cursor that is not open, even a corrupt one, unless a broker has taken it over since it was
    /// listed. Succeeds if the cursor does not exist.
    #[magnetar_common::boxed]
    pub async fn remove(
        env: &MlEnv,
        config: &MlConfig,
        managed_ledger: &str,
        found: StoredCursor,
    ) -> Result<(), CursorError> {
        let mut store = Self::at(env, config, managed_ledger, &found.name);
        match store.decode_head(found.head) {
            // A corrupt head does not identify its ledger, so that ledger is left as an orphan.
            Ok(_) | Err(CursorError::Corrupt { .. }) => {}
            Err(error) => return Err(error),
        }
        store.delete().await
    }
}
