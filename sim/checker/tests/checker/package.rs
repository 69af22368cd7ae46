//! Tests that the crate's dependencies stay small enough for use in another store's tests.

use std::collections::BTreeSet;

const LOCK: &str = include_str!("../../../../Cargo.lock");

/// Returns the names of the direct dependencies of any version of `package`.
fn dependencies(package: &str) -> Vec<&'static str> {
    let entries = LOCK.split("[[package]]\n").filter(|entry| entry.starts_with(&format!("name = \"{package}\"\n")));
    entries.flat_map(str::lines).filter_map(|line| line.strip_prefix(" \"")?.split([' ', '"']).next()).collect()
}

#[test]
fn the_checker_needs_neither_the_server_nor_madsim() {
    let mut needed = BTreeSet::new();
    let mut next = dependencies("matrixkv-checker");
    while let Some(package) = next.pop() {
        if needed.insert(package) {
            next.extend(dependencies(package));
        }
    }
    assert!(needed.contains("serde_json"), "Cargo.lock was not understood: {needed:?}");
    let is_heavy = |name: &&&str| ["matrixkv", "madsim", "tokio"].iter().any(|heavy| name.starts_with(heavy));
    assert_eq!(needed.iter().find(is_heavy), None);
}
