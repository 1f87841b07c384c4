//! Tests TLS between the ledger client and the bookies.

use crate::cluster::{Cluster, append, options, payloads, read_all};
use magnetar_common::Environment;
use magnetar_common::clock::{Clock, ManualClock, SystemClock};
use magnetar_common::metadata::Expect;
use magnetar_common::net::tls::{TlsClientConfig, TlsConfig, TlsIdentity};
use magnetar_ledger::replication::{AutoRecovery, Settings};
use magnetar_ledger::{Client, ClientConfig, LedgerError, LedgerOptions};
use magnetar_proto_base::ids::EntryId;
use magnetar_proto_bookkeeper::paths::ledger_path;
use magnetar_test_bookies::Bookies;
use std::path::Path;
use std::time::Duration;

/// Writes a certificate for 127.0.0.1 and its key.
fn certificate(dir: &Path, name: &str) -> TlsIdentity {
    let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".into()]).expect("a certificate");
    let certificate = dir.join(format!("{name}.pem"));
    let key = dir.join(format!("{name}.key"));
    std::fs::write(&certificate, made.cert.pem()).expect("written");
    std::fs::write(&key, made.signing_key.serialize_pem()).expect("written");
    TlsIdentity { certificate, key }
}

/// Starts bookies that require TLS, and returns them with the TLS configuration of a client that they trust.
async fn secured(dir: &Path) -> (Cluster, TlsClientConfig) {
    let server = certificate(dir, "server");
    let client = certificate(dir, "client");
    let tls = TlsConfig {
        certificate: server.certificate.clone(),
        key: server.key.clone(),
        client_ca: Some(client.certificate.clone()),
    };
    let bookies = Bookies::start_with(3, move |config| {
        config.tls = Some(tls.clone());
        config.tls_required = true;
    })
    .await;
    (Cluster::of(bookies).await, TlsClientConfig { ca: server.certificate, identity: Some(client) })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ledger_is_written_read_and_recovered_over_mutual_tls() {
    let dir = tempfile::tempdir().expect("a directory");
    let (cluster, trusted) = secured(dir.path()).await;
    let config = ClientConfig { tls: Some(trusted.clone()), ..ClientConfig::default() };
    let client = Cluster::client_with(&cluster.metadata, config).await;
    let mut writer = client.create(options()).await.expect("a ledger");
    append(&mut writer, 0..1_000).await;
    assert_eq!(read_all(&writer.reader(), 999).await, payloads(1_000));
    let id = writer.id();
    drop(writer);
    let reader = client.recover(id, b"").await.expect("recovered");
    assert_eq!(read_all(&reader, 999).await, payloads(1_000));

    // The bookies reject both plaintext connections and TLS connections without a client certificate.
    let outsider = TlsClientConfig { identity: None, ..trusted };
    let outsider = ClientConfig { tls: Some(outsider), ..ClientConfig::default() };
    for config in [ClientConfig::default(), outsider] {
        let client = Cluster::client_with(&cluster.metadata, config).await;
        let error = client.open(id, b"").await.expect("closed").read(EntryId(0), EntryId(0), 1).await.err();
        assert!(matches!(error, Some(LedgerError::Unreadable { .. })), "{error:?}");
    }
}

/// Requests for entry lists, like those for free space, open their own connections, which must use TLS too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entry_lists_are_requested_over_tls_too() {
    let dir = tempfile::tempdir().expect("a directory");
    let (cluster, tls) = secured(dir.path()).await;
    let manual = ManualClock::new();
    let env = Environment { clock: manual.clone(), ..Environment::system() };
    let config = ClientConfig { tls: Some(tls), ..ClientConfig::default() };
    let client = Client::new(cluster.metadata.clone(), env, config).await.expect("a client");
    let two = LedgerOptions { ensemble: 2, write_quorum: 2, ..options() };
    let mut writer = client.create(two).await.expect("a ledger");
    append(&mut writer, 0..25).await;
    let ledger = writer.id();
    writer.close().await.expect("closed");
    // The test edits the metadata to list a bookie that has no entries of the ledger.
    let mut record = client.metadata(ledger).await.expect("metadata");
    let outsider = (0..3)
        .map(Bookies::id)
        .find(|id| !record.last_segment().1.contains(id))
        .expect("one bookie is outside the ensemble");
    record.segments.last_entry().expect("a segment").get_mut()[1] = outsider.clone();
    cluster.metadata.put(&ledger_path(ledger), record.encode(), Expect::Any).await.expect("put");
    let settings = Settings { integrity_interval: Duration::from_secs(60), ..Settings::default() };
    let recovery = AutoRecovery::start(client, outsider, settings).await.expect("started");
    let clock = SystemClock::default();
    let detected = async {
        while !recovery.metrics().render().contains("bookie_integrity_LEDGERS_LACKING 1\n") {
            manual.advance(Duration::from_millis(100));
            clock.sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), detected)
        .await
        .expect("the integrity check finds the missing entries");
    recovery.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tls_client_never_falls_back_to_plaintext() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::start(3).await;
    let tls = TlsClientConfig { ca: certificate(dir.path(), "server").certificate, identity: None };
    let config = ClientConfig { tls: Some(tls), ..ClientConfig::default() };
    let client = Cluster::client_with(&cluster.metadata, config).await;
    // Creating a ledger fails, because the client cannot check the new id on any bookie.
    let error = client.create(options()).await.err();
    assert!(matches!(error, Some(LedgerError::TooFewRegistered { found: 0, .. })), "{error:?}");
    // Recovery must not fall back to plaintext either.
    let mut written = cluster.client.create(options()).await.expect("a ledger");
    append(&mut written, 0..1).await;
    let error = client.recover(written.id(), b"").await.err();
    assert!(matches!(error, Some(LedgerError::NotEnoughBookies { .. })), "{error:?}");
    append(&mut written, 1..2).await;
}
