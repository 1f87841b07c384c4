//! Reads the version of an etcd member.

use super::EtcdStore;
use super::failure::describe;
use super::link::with_timeout;
use crate::metadata::{MetadataError, Result};

impl EtcdStore {
    /// Returns the version, such as `3.5.21`, of the member that currently receives this store's requests.
    #[doc(hidden)]
    pub async fn member_version(&self) -> Result<String> {
        let mut maintenance = self.link.client().maintenance_client();
        let Some(status) = with_timeout(&**self.link.clock(), self.link.limit(), maintenance.status()).await
        else {
            return Err(MetadataError::Unavailable("etcd: the status request timed out".into()));
        };
        Ok(status.map_err(describe)?.version().to_owned())
    }
}
