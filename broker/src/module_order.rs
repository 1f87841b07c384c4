//! The modules of this crate have an order, so that each can be read, tested and changed without those above it.

use std::fs;
use std::path::{Path, PathBuf};

use regex::Regex;

/// A module imports only what stands behind it here.
const ORDER: [&str; 21] = [
    // Starts and stops the rest.
    "service",
    // Fronts: requests in, answers out.
    "console",
    "admin",
    "metrics",
    "protocol",
    // What they serve from.
    "survey",
    "browse",
    "broker",
    "groups",
    "access",
    "config",
    "namespace",
    "balance",
    "scalable",
    // One topic, and what it is made of.
    "topic",
    "policies",
    "dispatch",
    "cursor",
    "managed_ledger",
    "schemas",
    "trouble",
];

/// Every Rust file below a folder that is not for tests only.
fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    let entries = fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").path());
    let entries: Vec<PathBuf> = entries.collect();
    let declares = ["mod.rs", "lib.rs"].map(|name| fs::read_to_string(folder.join(name)).unwrap_or_default());
    for path in entries {
        let name = path.file_stem().and_then(|name| name.to_str()).expect("a name").to_owned();
        let for_tests =
            Regex::new(&format!(r"#\[cfg\(test\)\]\s*(pub(\(\w+\))? )?mod {name};")).expect("a pattern");
        if declares.iter().any(|text| for_tests.is_match(text)) {
            continue;
        }
        match path.is_dir() {
            true => sources(&path, found),
            false => found.push(path),
        }
    }
}

#[test]
fn no_module_imports_one_that_stands_above_it() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    sources(&root, &mut files);
    let import = Regex::new(r"\b(crate::|(?:super::)+)(\w+)").expect("a pattern");
    let place = |module: &str| ORDER.iter().position(|known| *known == module);
    let mut wrong = Vec::new();
    for file in files.iter().filter(|file| !file.ends_with("lib.rs")) {
        let text = fs::read_to_string(file).expect("a source file");
        let production = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let inside = file.strip_prefix(&root).expect("below the root").with_extension("");
        let parts: Vec<&str> =
            inside.iter().filter_map(|part| part.to_str()).filter(|part| *part != "mod").collect();
        let own = place(parts[0]).unwrap_or_else(|| panic!("{} has no place in ORDER", parts[0]));
        for line in production.lines().filter(|line| !line.trim_start().starts_with("//")) {
            for found in import.captures_iter(line) {
                let leaves = &found[1] == "crate::" || found[1].len() / "super::".len() >= parts.len();
                let above = place(&found[2]).is_some_and(|other| other < own);
                if leaves && above {
                    wrong.push(format!(
                        "{} imports `{}`, which stands above `{}`: move what both need below them",
                        inside.display(),
                        &found[2],
                        parts[0],
                    ));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
