//! Tests that the etcd store satisfies the metadata contract on a real etcd, and uses the same key layout as
//! Pulsar.

use super::support::{bytes, clock, etcd, event_text, ran, raw, store};
use anyhow::Result;
use futures::future::join_all;
use magnetar_common::metadata::{
    EtcdConfig, EtcdStore, Expect, MetadataError, MetadataStore, Op, Version, conformance,
};
use magnetar_tests::wait::within_timeout;
use std::sync::Arc;
use std::time::Duration;

const TTL: Duration = Duration::from_secs(10);

#[tokio::test]
async fn the_store_conforms() -> Result<()> {
    let Some(etcd) = etcd()? else { return Ok(()) };
    conformance::run_all(async || {
        let all = etcd_client::DeleteOptions::new().with_all_keys();
        raw(&etcd).await.delete("", Some(all)).await.expect("an empty cluster");
        Arc::new(store(&etcd.address()).await)
    })
    .await;
    ran("conformance of the metadata store");
    Ok(())
}

#[tokio::test]
async fn keys_versions_and_leases_are_etcds_own() -> Result<()> {
    let Some(etcd) = etcd()? else { return Ok(()) };
    let store = store(&etcd.address()).await;
    let mut raw = raw(&etcd).await;
    let lease = store.grant_lease(TTL).await?;
    let first =
        store.put_ephemeral("/ledgers/available/b1:3181", bytes("x"), Expect::Missing, lease.id()).await?;
    let second = store.put("/ledgers/available/b1:3181", bytes("y"), Expect::Version(first)).await?;
    store.put_ephemeral("/e", bytes("\u{0}"), Expect::Any, lease.id()).await?;
    let found = raw.get("/ledgers/available/b1:3181", None).await?.take_kvs();
    assert_eq!((found[0].value(), found[0].version(), found[0].lease()), (&b"y"[..], 2, 0));
    let revisions = [found[0].create_revision(), found[0].mod_revision()].map(|n| Version(n as u64));
    assert_eq!(revisions, [first, second]);
    let found = raw.get("/e", None).await?.take_kvs();
    assert_eq!((found[0].value(), found[0].version(), found[0].lease()), (&b"\0"[..], 1, lease.id().0));
    assert_eq!(raw.lease_client().time_to_live(lease.id().0, None).await?.granted_ttl(), 10);

    // Keys that other clients write without following the store's naming rules are read unchanged.
    raw.put("/odd//key/", "1", None).await?;
    raw.put("/odd", "1", None).await?;
    let put = raw.put("/odd", "2", None).await?;
    let revision = put.header().map(|header| Version(header.revision() as u64));
    assert_eq!(store.get("/odd").await?.map(|value| value.version), revision);
    let below: Vec<_> = store.scan("/odd", None, 10).await?.into_iter().map(|(key, _)| key).collect();
    assert_eq!(below, ["/odd", "/odd//key/"]);
    ran("layout of keys");
    Ok(())
}

#[tokio::test]
async fn long_listings_are_complete_and_children_exclude_nested_keys() -> Result<()> {
    let Some(etcd) = etcd()? else { return Ok(()) };
    let store = store(&etcd.address()).await;
    let mut raw = raw(&etcd).await;
    // Both the number of children and the number of keys below one child exceed the page size.
    let flat = (0..2_500).map(|number| format!("/d/{number:05}"));
    let deep = (0..2_500).map(|number| format!("/d/00007/x/{number:05}"));
    let mut keys: Vec<String> = flat.chain(deep).collect();
    for keys in keys.chunks(100) {
        let puts: Vec<_> = keys.iter().map(|key| etcd_client::TxnOp::put(key.as_str(), "v", None)).collect();
        raw.txn(etcd_client::Txn::new().and_then(puts)).await?;
    }
    let names: Vec<String> = (0..2_500).map(|number| format!("{number:05}")).collect();
    assert_eq!(store.children("/d").await?, names);
    assert_eq!(store.children("/d/00007").await?, ["x"]);
    keys.sort_unstable();
    let scanned: Vec<_> =
        store.scan("/d/", None, usize::MAX).await?.into_iter().map(|(key, _)| key).collect();
    assert_eq!(scanned, keys);
    let page: Vec<_> =
        store.scan("/d/", Some(&keys[3]), 200).await?.into_iter().map(|(key, _)| key).collect();
    assert_eq!(page, keys[4..204]);
    ran("long listings");
    Ok(())
}

#[tokio::test]
async fn requests_over_etcds_limits_fail_without_retries() -> Result<()> {
    let Some(etcd) = etcd()? else { return Ok(()) };
    let store = store(&etcd.address()).await;
    let op = |number| Op::Put {
        key: format!("/k{number}"),
        value: bytes("v"),
        expect: Expect::Missing,
        lease: None,
    };
    let refused = store.transact((0..129).map(op).collect()).await;
    assert!(matches!(refused, Err(MetadataError::Refused(_))), "{refused:?}");
    assert_eq!(store.transact((0..128).map(op).collect()).await?.len(), 128);
    let large = store.put("/large", vec![0; 1_600_000].into(), Expect::Any).await;
    assert!(matches!(&large, Err(MetadataError::Refused(text)) if text.contains("too large")), "{large:?}");
    ran("refusals");
    Ok(())
}

#[tokio::test]
async fn a_member_that_is_down_is_skipped() -> Result<()> {
    let Some(etcd) = etcd()? else { return Ok(()) };
    let config = EtcdConfig::parse(&format!("etcd://127.0.0.1:1,{}", etcd.address()))?;
    let store = EtcdStore::connect(&config, clock()).await?;
    let mut watch = store.watch("/k");
    for number in 0..50 {
        store.put("/k", bytes("v"), Expect::Any).await?;
        let expected = if number == 0 { "+/k" } else { "/k" };
        assert_eq!(event_text(within_timeout("an event", watch.next()).await), expected);
    }
    ran("a member down");
    Ok(())
}

#[tokio::test]
async fn a_watch_of_deletions_receives_no_writes_and_nothing_outside_its_range() -> Result<()> {
    let Some(etcd) = etcd()? else { return Ok(()) };
    let store = store(&etcd.address()).await;
    let mut watch = store.watch_deletions("/ledgers/0".."/ledgers/:");
    for key in ["/ledgers/available/b1", "/ledgers/00/0000/L0001", "/ledgers/922/3372/L0001"] {
        store.put(key, bytes("x"), Expect::Missing).await?;
        store.delete(key, Expect::Any).await?;
    }
    for expected in ["-/ledgers/00/0000/L0001", "-/ledgers/922/3372/L0001"] {
        assert_eq!(event_text(within_timeout("a deletion", watch.next()).await), expected);
    }
    ran("watches of deletions");
    Ok(())
}

#[tokio::test]
async fn concurrent_requests_are_combined_and_keep_their_own_outcomes() -> Result<()> {
    const KEYS: usize = 300;
    let Some(etcd) = etcd()? else { return Ok(()) };
    let store = store(&etcd.address()).await;
    let keys = Vec::from_iter((0..KEYS).map(|number| format!("/keys/{number}")));
    let requests_before = etcd.metric("grpc_server_started_total");

    // The last hundred writes compete with each other for one key.
    let contested = vec!["/contested".to_owned(); 100];
    let creating =
        keys.iter().chain(&contested).map(|key| store.put(key, key.clone().into(), Expect::Missing));
    let created = join_all(creating).await;
    assert_eq!(created[KEYS..].iter().filter(|outcome| outcome.is_ok()).count(), 1);
    let requests_between = etcd.metric("grpc_server_started_total");
    assert!(requests_between - requests_before < 200.0, "only the competing writes need a request each");

    let updating = keys.iter().zip(&created).enumerate().map(|(number, (key, version))| {
        let current = Expect::Version(version.clone().expect("a new key"));
        store.put(key, bytes("updated"), if number % 2 == 0 { current } else { Expect::Missing })
    });
    let updated = join_all(updating).await;
    let found = join_all(keys.iter().map(|key| store.get(key))).await;
    for (number, found) in found.into_iter().enumerate() {
        let key = keys[number].clone();
        let found = found?.expect("the key exists");
        if number % 2 == 0 {
            assert_eq!((found.bytes, Ok(found.version)), (bytes("updated"), updated[number].clone()));
        } else {
            assert_eq!((found.bytes, Ok(found.version)), (key.clone().into(), created[number].clone()));
            assert_eq!(updated[number], Err(MetadataError::Conflict { key }));
        }
    }
    assert!(etcd.metric("grpc_server_started_total") - requests_between < 100.0);
    ran("combined requests");
    Ok(())
}

#[tokio::test]
async fn writes_under_a_lease_are_combined_and_an_ended_lease_fails_only_its_own() -> Result<()> {
    let Some(etcd) = etcd()? else { return Ok(()) };
    let store = store(&etcd.address()).await;
    let alive = store.grant_lease(TTL).await?;
    let ended = store.grant_lease(TTL).await?;
    let ended_id = ended.id();
    ended.revoke().await;
    let keys = Vec::from_iter((0..300).map(|number| format!("/keys/{number}")));
    let requests_before = etcd.metric("grpc_server_started_total");

    let claims = keys.iter().map(|key| store.put_ephemeral(key, bytes("a"), Expect::Missing, alive.id()));
    assert!(join_all(claims).await.iter().all(|outcome| outcome.is_ok()));
    assert!(etcd.metric("grpc_server_started_total") - requests_before < 100.0);

    let leases = [alive.id(), ended_id].into_iter().cycle();
    let writes =
        keys.iter().zip(leases).map(|(key, lease)| store.put_ephemeral(key, bytes("b"), Expect::Any, lease));
    for (number, outcome) in join_all(writes).await.into_iter().enumerate() {
        assert_eq!(outcome.err(), (number % 2 == 1).then_some(MetadataError::LeaseLost));
    }
    ran("combined writes under leases");
    Ok(())
}

#[tokio::test]
async fn concurrent_listings_are_combined_and_complete() -> Result<()> {
    let Some(etcd) = etcd()? else { return Ok(()) };
    let store = store(&etcd.address()).await;
    let names = |count: usize| Vec::from_iter((0..count).map(|number| format!("{number:03}")));
    // The sizes lie on both sides of the number of keys that a combined request lists.
    let sizes = [0, 1, 7, 8, 9, 200];
    for size in sizes {
        for name in names(size) {
            store.put(&format!("/of-{size}/{name}"), name.into(), Expect::Missing).await?;
        }
    }
    let check = async |size: usize| {
        let prefix = format!("/of-{size}/");
        let (children, scanned, second) = tokio::join!(
            store.children(&prefix),
            store.scan(&prefix, None, usize::MAX),
            store.scan(&prefix, Some("/of-9/000"), 1)
        );
        assert_eq!(children.unwrap(), names(size));
        assert_eq!(Vec::from_iter(scanned.unwrap().into_iter().map(|(_, value)| value.bytes)), names(size));
        let second = Vec::from_iter(second.unwrap().into_iter().map(|(key, _)| key));
        assert_eq!(second, if size == 9 { &["/of-9/001"][..] } else { &[] });
    };
    let requests_before = etcd.metric("grpc_server_started_total");
    join_all(vec![7; 200].into_iter().chain(sizes).map(check)).await;
    assert!(etcd.metric("grpc_server_started_total") - requests_before < 100.0);
    ran("combined listings");
    Ok(())
}
