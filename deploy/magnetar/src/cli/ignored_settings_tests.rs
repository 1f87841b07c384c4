//! Tests that a security setting in the wrong place stops a server.

use std::ffi::OsString;

use crate::cli::{ParseError, parse};

/// Returns the reason why a server with this config file and these variables does not start.
fn refusal(line: &str, config: &str, variables: &[(&str, &str)]) -> Option<String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, config).unwrap();
    let line = format!("magnetar {line} --config {}", file.path().display());
    let words = Vec::from_iter(line.split(' ').map(OsString::from));
    let lookup = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into());
    match parse(&words, lookup) {
        Ok(_) => None,
        Err(ParseError::Settings(error)) => Some(error.to_string()),
        Err(other) => panic!("{other:?}"),
    }
}

#[test]
fn a_protection_in_another_roles_table_stops_the_start() {
    for (line, config, setting) in [
        ("standalone", "[broker]\nauth-admin-password = 'a'", "auth-admin-password"),
        ("bookie", "[bookie]\n[broker]\ncredentials = 'a'", "credentials"),
        ("broker --auth-admin-password a", "[standalone]\ntls_required = true", "tls-required"),
        ("standalone --auth-tls", "[broker]\nsecrets-key = ['a']", "secrets-key"),
        ("broker --auth-token-secret a", "[bookie]\nauth-token-audience = 'a'", "auth-token-audience"),
    ] {
        let error = refusal(line, config, &[]).expect(config);
        assert!(error.contains(&format!("'{setting}' is in [")), "{error}");
        assert_eq!(refusal(&format!("{line} --insecure"), config, &[]), None);
    }
}

#[test]
fn a_shared_file_works_if_each_role_is_protected_or_turns_the_setting_off() {
    for (line, config) in [
        ("bookie", "[bookie]\nauth-tls = true\n[broker]\nauth-token-secret = 'a'\nauth-token-audience = 'a'"),
        ("bookie", "[bookie]\ncredentials = 'a'\n[broker]\ntls-cert = 'a'\nsecrets-key = 'a'"),
        (
            "broker",
            "[bookie]\ntls-client-ca = 'a'\ntls-required = true\n[broker]\ntls-client-ca = ''\ntls-required = false",
        ),
        ("standalone", "[standalone]\ninsecure = true\n[broker]\ncredentials = 'a'"),
        ("standalone", "[broker]\nlease = 5\nauth-tls = false"),
        ("bookie under-replicated", "[broker]\ncredentials = 'a'"),
    ] {
        assert_eq!(refusal(line, config, &[]), None, "{config}");
    }
}

#[test]
fn a_variable_of_another_role_or_of_the_tools_stops_the_start() {
    for name in ["MAGNETAR_BROKER_AUTH_ADMIN_PASSWORD", "MAGNETAR_CREDENTIALS", "MAGNETAR_BOOKIE_TLS_CERT"] {
        let error = refusal("standalone", "[standalone]", &[(name, "a")]).expect(name);
        assert!(error.contains(name) && error.contains("MAGNETAR_STANDALONE_"), "{error}");
    }
    assert_eq!(refusal("standalone --credentials a", "[standalone]", &[("MAGNETAR_CREDENTIALS", "a")]), None);
}

#[test]
fn an_empty_config_file_stops_the_start() {
    for config in ["", "\n", "\u{feff}# auth-tls = true\n"] {
        assert!(refusal("broker", config, &[]).expect(config).contains("the file is empty"));
    }
}
