//! Tests that the audit log records changes, and that no log line contains a secret.

use anyhow::Result;
use magnetar_tests::secured::{PASSWORD, Secrets, Secured, TOPIC};

use super::{STEP_TIMEOUT, assert_refused};

#[test]
fn each_change_logs_one_line_with_role_address_and_old_and_new_value() -> Result<()> {
    let mut broker = Secured::start()?;
    let url = format!("{}/admin/v2/namespaces/acme/shop/messageTTL", broker.url("http"));
    for seconds in 1..=100 {
        broker.secrets.call(Some("tenant"), "POST", &url, &seconds.to_string())?;
    }
    broker.secrets.call(Some("tenant"), "GET", &url, "")?;
    broker.process.terminate(STEP_TIMEOUT)?;
    let mut lines = broker.process.log();
    lines.retain(|line| line.contains(r#" audit: role="tenant" from="127.0.0.1:"#));
    assert_eq!(lines.len(), 100, "{lines:#?}");
    let side = |seconds| format!(r#"{{"/admin/policies/acme/shop":{{"message_ttl_in_seconds":{seconds}}}}}"#);
    let end = format!(
        r#"call="POST /admin/v2/namespaces/acme/shop/messageTTL" outcome=204 before={} after={}"#,
        side(99),
        side(100)
    );
    assert!(lines[99].ends_with(&end), "{}", lines[99]);
    Ok(())
}

#[test]
fn a_request_to_abort_a_transaction_is_audited() -> Result<()> {
    let mut broker = Secured::start()?;
    let path = "/admin/v3/transactions/abortTransaction/0/1";
    broker.secrets.call(Some("tenant"), "POST", &format!("{}{path}", broker.url("http")), "")?;
    broker.process.terminate(STEP_TIMEOUT)?;
    let log = broker.process.log();
    assert!(
        log.iter().any(|line| line.contains(r#" audit: role="tenant""#) && line.contains(path)),
        "{log:#?}"
    );
    Ok(())
}

#[test]
fn no_secret_is_in_the_log_at_any_level() -> Result<()> {
    let mut broker = Secured::start_with(Secrets::new()?, "RUST_LOG=trace standalone --bookies 1")?;
    let logins = [
        "--token-file namespace.jwt",
        "--user namespace --password-file password",
        "--token-file forged.jwt",
        "--user stranger --password-file password",
    ];
    for (number, login) in logins.into_iter().enumerate() {
        let produce = |url| format!("client produce {TOPIC} -m paid --service-url {}", broker.url(url));
        for line in [
            produce("broker"),
            produce("quic"),
            format!("admin topics stats {TOPIC} --admin-url {}", broker.url("https")),
        ] {
            match broker.secrets.run(&format!("{line} {login}")) {
                outcome if number < 2 => drop(outcome?),
                outcome => assert_refused(outcome, "authentication failed"),
            }
        }
    }
    let cluster = r#"{"authenticationParameters":"canary","serviceUrl":"http://user:canary@localhost:1"}"#;
    for (path, body) in
        [("clusters/far?token=canary", cluster), ("namespaces/acme/shop/property/login/canary", "")]
    {
        let url = format!("{}/admin/v2/{path}", broker.url("http"));
        assert_eq!(broker.secrets.call(Some("superuser"), "PUT", &url, body)?.status, 204);
    }
    broker.process.terminate(STEP_TIMEOUT)?;
    let log = broker.process.log();
    assert!(log.iter().any(|line| line.contains("authenticationParameters")));
    // The last three strings are the prefix of every JWT and the Base64 prefixes of the two basic-auth
    // logins.
    for secret in ["canary", PASSWORD, "eyJ0", "bmFtZXNwYWNl", "c3RyYW5n"] {
        assert_eq!(log.iter().find(|line| line.contains(secret)), None);
    }
    Ok(())
}
