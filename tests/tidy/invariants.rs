//! Each invariant in the head of a file ends with its checks, in parentheses. CONTRIBUTING.md lists their forms.

use std::{fs, path::Path};

use super::{ROOT, code, files};

const FOLDERS: [&str; 8] = [
    "src/backup",
    "src/client",
    "src/env",
    "src/node",
    "src/protocols",
    "src/server",
    "src/core/store",
    "src/core/engine",
];

/// The paragraph after `Invariant:`, or the items after `Invariants:`, each as one line.
fn stated(source: &str) -> Vec<String> {
    let head: Vec<_> = source.lines().map_while(|line| line.strip_prefix("//!")).map(str::trim).collect();
    let head = head.join("\n");
    let lists =
        head.split("\n\n").filter_map(|text| text.split_once("Invariant:").or(text.split_once("Invariants:\n-")));
    lists.flat_map(|(_, list)| list.split("\n-")).map(|item| item.trim().replace('\n', " ")).collect()
}

fn has_assertion(path: &Path) -> bool {
    let code = code(path);
    ["invariant!(", "assert!(", "assert_eq!(", "panic!("].iter().any(|call| code.contains(call))
}

#[test]
fn each_stated_invariant_names_a_check_that_exists() {
    let root = Path::new(ROOT);
    let read = |path: &Path| fs::read_to_string(path).unwrap();
    let sources: Vec<_> = FOLDERS.iter().flat_map(|folder| files(folder, "rs")).collect();
    let tests = [sources.clone(), files("tests", "rs"), files("sim/tests", "rs"), files("sim/etcd", "rs")].concat();
    let tests: String = tests.iter().map(|path| read(path)).collect();
    let simulator_checks = read(&root.join("sim/story/src/invariant.rs"));
    let exists = |check: &str, path: &Path| match check.replace('`', "").split(' ').collect::<Vec<_>>()[..] {
        ["asserted"] => has_assertion(path),
        ["asserted", "in", file] => sources.iter().any(|other| other.ends_with(file) && has_assertion(other)),
        ["simulator", "check", name] => simulator_checks.contains(&format!("\n    {name},\n")),
        ["workload", name] => root.join("sim/src/workload").join(name).is_dir(),
        ["story", name] => root.join(format!("tests/stories/{name}.txt")).exists(),
        ["test", name] => tests.contains(&format!("fn {name}(")),
        ["by", "construction"] => true,
        _ => false,
    };
    let mut count = 0;
    for path in &sources {
        for invariant in stated(&read(path)) {
            let checks =
                invariant.trim_end_matches(['.', ';']).strip_suffix(')').and_then(|text| text.rsplit_once('('));
            let is_checked = checks.is_some_and(|(_, checks)| checks.split(", ").all(|check| exists(check, path)));
            assert!(is_checked, "{}: this names no check, or one that does not exist: {invariant}", path.display());
            count += 1;
        }
    }
    assert!(count > 100, "only {count} invariants were found");
}

/// Release builds of the simulator would skip one.
#[test]
fn no_invariant_is_a_debug_assertion() {
    let wrong = super::wrong_lines(&FOLDERS, |line| line.contains("debug_assert"));
    assert!(wrong.is_empty(), "use `invariant!`:\n{}", wrong.join("\n"));
}
