//! Makes sure that no check is removed without an entry in `differences.txt`.

use std::collections::BTreeSet;

const DIFFERENCES: &str = include_str!("../differences.txt");

/// Each release with its generated module and the number of its accepted differences. The numbers must not grow.
const RELEASES: [(&str, &str, usize); 4] = [
    ("ec3e3f6", include_str!("../src/release_ec3e3f6.rs"), 62),
    ("0b170d4", include_str!("../src/release_0b170d4.rs"), 0),
    ("6abd530", include_str!("../src/release_6abd530.rs"), 0),
    ("bb1f8bf0", include_str!("../src/release_bb1f8bf0.rs"), 0),
];

#[test]
fn the_generated_modules_are_unedited() {
    for (release, module, _) in RELEASES {
        let (header, body) = module.split_once('\n').unwrap();
        let checksum = body.bytes().fold(0u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
        assert!(
            header.ends_with(&format!(": {checksum}")),
            "release_{release}.rs was edited; generate it again"
        );
    }
}

#[test]
fn exactly_the_listed_differences_are_left_out() {
    let listed: BTreeSet<&str> =
        DIFFERENCES.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let mut left_out = BTreeSet::new();
    for (release, module, accepted) in RELEASES {
        let keys: Vec<&str> = module.lines().filter_map(|line| line.strip_prefix("// Differs: ")).collect();
        assert_eq!(keys.len(), accepted, "the number of differences from {release} has changed");
        left_out.extend(keys);
    }
    assert_eq!(left_out, listed);
}

#[test]
fn every_group_of_differences_begins_with_its_reason() {
    for group in DIFFERENCES.split("\n\n") {
        assert!(group.starts_with("# "), "these differences have no reason:\n{group}");
    }
}
