//! Claims bundles that have no owner.

use std::sync::Arc;

use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, Value};

use super::boundaries::VersionedBundles;
use super::cluster::Cluster;
use super::session::CHECK_RETRY_DELAY;
use super::table::Bundle;

impl Cluster {
    /// Claims the bundle if it has no owner and the namespace's boundaries still match `cut`. Otherwise does
    /// nothing, and the caller repeats its lookup.
    pub(super) async fn claim(&self, bundle: &Bundle, cut: &VersionedBundles) -> Result<(), StoreError> {
        let _lock = self.lock_bundle(bundle).await;
        if self.table.state(bundle).is_some() || self.draining.is_triggered() {
            return Ok(());
        }
        let lease = self.lease()?;
        let boundaries = layout::local_policies(&bundle.0);
        let put = Op::Put {
            key: layout::bundle_owner(&bundle.0, bundle.1),
            value: self.owner_json.clone(),
            expect: Expect::Missing,
            lease: Some(lease),
        };
        let check = Op::Check { key: boundaries.clone(), expect: Expect::Version(cut.version) };
        match self.transact_claims(std::slice::from_ref(bundle), vec![check, put]).await {
            Ok(()) => {
                tracing::info!(namespace = %bundle.0, range = %bundle.1, "acquired ownership of the bundle");
                self.table.serve(bundle);
                Ok(())
            }
            Err(MetadataError::Conflict { key }) => {
                if key == boundaries {
                    self.boundaries.forget(&bundle.0);
                }
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Runs a transaction that writes this broker's ownership records for `bundles`, whose locks the caller holds.
    /// If the response is lost, the claims stay open for [`Self::settle_claim`].
    pub(super) async fn transact_claims(
        &self,
        bundles: &[Bundle],
        ops: Vec<Op>,
    ) -> Result<(), MetadataError> {
        self.open_claims.lock().extend(bundles.iter().cloned());
        let outcome = self.metadata.transact(ops).await.map(drop);
        if !matches!(outcome, Err(MetadataError::Unavailable(_))) {
            self.open_claims.lock().retain(|bundle| !bundles.contains(bundle));
        }
        outcome
    }

    /// Starts serving the bundle in the background if its open claim has succeeded. Other brokers would otherwise
    /// send their requests to an owner that rejects them, until a client happens to look the bundle up here.
    pub(super) fn settle_claim(self: &Arc<Self>, bundle: Bundle) {
        if !self.open_claims.lock().contains(&bundle) {
            return;
        }
        let cluster = Arc::clone(self);
        tokio::spawn(async move {
            while let Err(error) = cluster.try_to_settle(&bundle).await {
                if cluster.stopped.is_triggered() {
                    return;
                }
                tracing::debug!(namespace = %bundle.0, range = %bundle.1, %error, "could not check whether the claim of a bundle succeeded; retrying");
                cluster.clock.sleep(CHECK_RETRY_DELAY).await;
            }
        });
    }

    async fn try_to_settle(&self, bundle: &Bundle) -> Result<(), StoreError> {
        // The claim holds the bundle's lock until it has a response or has timed out.
        drop(self.lock_bundle(bundle).await);
        if !self.open_claims.lock().contains(bundle) {
            return Ok(());
        }
        self.adopt(bundle).await?;
        // The namespace may have been deleted while its bundle was not in the table.
        if self.metadata.get(&layout::local_policies(&bundle.0)).await?.is_none()
            && let Err(error) = self.unload(&bundle.0, bundle.1, None).await
        {
            tracing::debug!(namespace = %bundle.0, range = %bundle.1, %error, "could not release a bundle of a deleted namespace");
        }
        self.open_claims.lock().remove(bundle);
        Ok(())
    }

    /// Starts serving a bundle whose ownership record already names this broker, and moves the record to the
    /// current lease.
    pub(super) async fn adopt(&self, bundle: &Bundle) -> Result<(), StoreError> {
        let _lock = self.lock_bundle(bundle).await;
        if self.table.state(bundle).is_some() || self.draining.is_triggered() {
            return Ok(());
        }
        let lease = self.lease()?;
        let key = layout::bundle_owner(&bundle.0, bundle.1);
        // The bundle's lock keeps other tasks of this process from changing the record, so the value read
        // here stays current.
        let ours = |found: &Value| found.bytes == self.owner_json || found.lease == Some(lease);
        let Some(found) = self.metadata.get(&key).await?.filter(ours) else { return Ok(()) };
        if found.lease != Some(lease) || found.bytes != self.owner_json {
            let value = self.owner_json.clone();
            match self.metadata.put_ephemeral(&key, value, Expect::Version(found.version), lease).await {
                Ok(_) => {}
                Err(MetadataError::Conflict { .. }) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
        self.table.serve(bundle);
        Ok(())
    }
}
