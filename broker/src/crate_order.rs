//! Checks the dependencies between the crates, so that each can be read, built and tested without those above it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The shared broker crates, in dependency order: each may depend only on those before it. Every other crate
/// in `broker/` is a protocol or the admin API.
const SHARED: [&str; 4] = ["log", "message", "topic", "core"];

/// Returns the dependencies in a crate's manifest that start with `prefix`, with the prefix removed.
/// Dev-dependencies are included.
fn dependencies(folder: &Path, prefix: &str) -> BTreeSet<String> {
    let manifest = fs::read_to_string(folder.join("Cargo.toml")).unwrap();
    let names = manifest.lines().filter_map(|line| line.strip_prefix(prefix)?.split(['.', ' ']).next());
    names.map(str::to_owned).collect()
}

#[test]
fn no_broker_crate_depends_on_a_protocol_or_on_a_crate_above_it() {
    let mut checked = BTreeSet::new();
    for entry in fs::read_dir(env!("CARGO_MANIFEST_DIR")).unwrap() {
        let folder = entry.unwrap().path();
        if !folder.join("Cargo.toml").exists() {
            continue;
        }
        let name = folder.file_name().unwrap().to_str().unwrap().to_owned();
        let allowed = Vec::from_iter(SHARED.into_iter().take_while(|below| *below != name));
        for dependency in dependencies(&folder, "magnetar-broker-") {
            assert!(
                allowed.contains(&&*dependency),
                "{name} depends on {dependency}; it may use {allowed:?}"
            );
        }
        assert_eq!(dependencies(&folder, "magnetar-bookie").len(), 0, "{name} depends on the bookie");
        checked.insert(name);
    }
    assert!(SHARED.iter().all(|name| checked.contains(*name)), "{checked:?}");
}

#[test]
fn the_bookie_is_built_without_the_codecs_of_client_protocols() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for folder in ["common", "bookie", "bookie/client"] {
        let codecs = dependencies(&root.join(folder), "magnetar-proto");
        assert_eq!(Vec::from_iter(codecs), ["-base", "-bookkeeper"], "{folder}");
    }
}
