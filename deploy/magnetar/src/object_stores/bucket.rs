//! Holds the clients of one bucket, and replaces them when the file with their keys changes or the bucket asks for checksums.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use magnetar_common::clock::{Clock, SystemClock};
use object_store::{ClientOptions, ObjectStore};
use parking_lot::Mutex;

use super::connect::client;
use super::location::{Cloud, Credentials};
use super::secrets::Secrets;

/// The timeout of a large transfer, as a multiple of the configured one. Several parts of 8 MiB may share a slow line.
const TRANSFER_TIMEOUT_FACTOR: u32 = 20;

/// Minimum interval between two reads of the file with the keys.
const KEYS_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct Clients {
    pub(super) quick: Arc<dyn ObjectStore>,
    /// The client for large writes.
    pub(super) patient: Arc<dyn ObjectStore>,
    /// The client for large reads. It gives up on a silent connection, because other reads wait for the memory.
    pub(super) downloading: Arc<dyn ObjectStore>,
    pub(super) secrets: Arc<Secrets>,
}

pub(super) struct Bucket {
    pub(super) cloud: Cloud,
    clock: SystemClock,
    state: Mutex<State>,
}

struct State {
    clients: Clients,
    sends_checksums: bool,
    /// The content of the file from which the clients have their keys.
    keys: Option<Vec<u8>>,
    keys_read_at: Duration,
}

fn build(cloud: &Cloud, sends_checksums: bool) -> Result<Clients> {
    let mut secrets = Secrets::default();
    let mut with_timeouts = |options: ClientOptions| {
        let built = client(cloud, options, sends_checksums, &mut secrets);
        built.map_err(|error| anyhow!(secrets.hidden(&format!("{error:#}"))))
    };
    let transfer = ClientOptions::new().with_timeout(cloud.timeout.saturating_mul(TRANSFER_TIMEOUT_FACTOR));
    let quick = with_timeouts(ClientOptions::new().with_timeout(cloud.timeout))?;
    let patient = with_timeouts(transfer.clone())?;
    let downloading = with_timeouts(transfer.with_read_timeout(cloud.timeout))?;
    Ok(Clients { quick, patient, downloading, secrets: Arc::new(secrets) })
}

fn read_keys(cloud: &Cloud) -> Option<Vec<u8>> {
    let Credentials::File(path) = &cloud.credentials else { return None };
    std::fs::read(path).ok()
}

impl Bucket {
    pub(super) fn connect(cloud: Cloud) -> Result<Bucket> {
        let clock = SystemClock::default();
        let keys = read_keys(&cloud);
        let sends_checksums = cloud.sends_checksums;
        let state = State {
            clients: build(&cloud, sends_checksums)?,
            sends_checksums,
            keys,
            keys_read_at: clock.now(),
        };
        Ok(Bucket { cloud, clock, state: Mutex::new(state) })
    }

    /// Returns the clients with the present keys. It may read files, so it runs on the stores' own threads.
    pub(super) fn clients(&self) -> Clients {
        let mut state = self.state.lock();
        let now = self.clock.now();
        if now >= state.keys_read_at + KEYS_INTERVAL {
            state.keys_read_at = now;
            let keys = read_keys(&self.cloud);
            if keys.is_some() && keys != state.keys {
                state.keys = keys;
                self.rebuild(&mut state);
            }
        }
        state.clients.clone()
    }

    /// Turns checksums on if an error asks for them, as that of a bucket with Object Lock does.
    pub(super) fn learn_from(&self, error: &str) {
        let error = error.to_lowercase();
        let mut state = self.state.lock();
        if !state.sends_checksums && (error.contains("content-md5") || error.contains("x-amz-checksum")) {
            state.sends_checksums = true;
            self.rebuild(&mut state);
        }
    }

    fn rebuild(&self, state: &mut State) {
        match build(&self.cloud, state.sends_checksums) {
            Ok(clients) => state.clients = clients,
            Err(error) => {
                tracing::warn!(%error, "cannot use the new keys of an object store; keeping the old ones")
            }
        }
    }
}
