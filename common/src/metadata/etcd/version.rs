//! Reads the id and the version of an etcd member.

use super::EtcdStore;
use super::failure::describe;
use super::link::with_timeout;
use crate::metadata::{MetadataError, Result};

impl EtcdStore {
    /// Returns the id of the voting member that serves this store's reads.
    pub async fn member_id(&self) -> Result<u64> {
        Ok(self.link.newest_header().await?.member_id())
    }

    /// Returns the version, such as `3.5.21`, of the member that currently receives this store's requests.
    /// In etcd 3.6.0 to 3.6.11, this needs the role `root`.
    pub async fn member_version(&self) -> Result<String> {
        let mut maintenance = self.link.client().maintenance_client();
        let Some(status) = with_timeout(&**self.link.clock(), self.link.limit(), maintenance.status()).await
        else {
            return Err(MetadataError::Unavailable("etcd: the status request timed out".into()));
        };
        Ok(status.map_err(describe)?.version().to_owned())
    }
}
