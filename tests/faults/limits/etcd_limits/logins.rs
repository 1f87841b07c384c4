//! Tests etcd with JWT authentication, where tokens become invalid when they expire and whenever any user is
//! changed.

use super::{clock, etcd, event_text};
use anyhow::Result;
use etcd_client::{Client, ConnectOptions};
use magnetar_common::clock::Clock as _;
use magnetar_common::metadata::{EtcdConfig, EtcdStore, EtcdUser, Expect, MetadataError, MetadataStore as _};
use magnetar_tests::wait::within_timeout;
use std::time::Duration;

/// Lifetime of an etcd token, which is shorter than the lease in the test.
const TOKEN_TTL: &str = "2s";

#[tokio::test]
async fn expired_tokens_and_changed_passwords_do_not_lock_the_store_out() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let secret = dir.path().join("secret");
    let password_file = dir.path().join("password");
    std::fs::write(&secret, "a secret that signs the tokens of this test")?;
    std::fs::write(&password_file, "first\n")?;
    let tokens = format!("--auth-token=jwt,priv-key={},sign-method=HS256,ttl={TOKEN_TTL}", secret.display());
    let Some(etcd) = etcd("logins", &[tokens])? else { return Ok(()) };
    let mut admin = Client::connect([etcd.address()], None).await?;
    admin.user_add("root", "first", None).await?;
    admin.role_add("root").await?;
    admin.user_grant_role("root", "root").await?;
    admin.auth_enable().await?;
    let as_root = |password: &str| {
        let options = ConnectOptions::new().with_user("root", password).with_auto_token_refresh(true);
        Client::connect([etcd.address()], Some(options))
    };

    let user = EtcdUser { name: "root".into(), password: "first".into() };
    let config = EtcdConfig {
        user: Some(user),
        password_file: Some(password_file.clone()),
        ..EtcdConfig::parse(&etcd.url())?
    };
    let store = EtcdStore::connect(&config, clock()).await?;
    let lease = store.grant_lease(Duration::from_secs(6)).await?;
    store.put_ephemeral("/w/e", "1".into(), Expect::Missing, lease.id()).await?;
    let mut watch = store.watch("/w/");
    for number in 0..3 {
        as_root("first").await?.user_add(format!("somebody{number}"), "x", None).await?;
        store.put(&format!("/w/{number}"), "1".into(), Expect::Missing).await?;
        assert_eq!(event_text(within_timeout("an event", watch.next()).await), format!("/w/{number}"));
        assert!(store.get("/w/e").await?.is_some());
    }

    as_root("first").await?.user_change_password("root", "second").await?;
    let refused = store.put("/w/a", "1".into(), Expect::Missing).await;
    let named = matches!(&refused, Err(MetadataError::Unavailable(text)) if text.contains("password"));
    assert!(named, "{refused:?}");
    std::fs::write(&password_file, "second\n")?;
    within_timeout("the new password", async {
        while store.put("/w/a", "1".into(), Expect::Any).await.is_err() {
            clock().sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    assert!(store.get("/w/e").await?.is_some(), "the lease was kept alive");
    within_timeout("the end of the lease", lease.revoke()).await;
    assert_eq!(store.get("/w/e").await, Ok(None));
    Ok(())
}
