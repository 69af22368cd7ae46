//! Rules for the source text that neither the compiler nor clippy checks.

#![allow(clippy::disallowed_methods, reason = "a test reads the sources")]

mod crates;
mod docs;
mod invariants;
mod planted;
mod reads;
mod stored;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The crates below `src`.
const PRODUCT: [&str; 11] = [
    "src/backup",
    "src/base",
    "src/client",
    "src/core",
    "src/ctl",
    "src/env",
    "src/node",
    "src/protocols/etcd",
    "src/protocols/http",
    "src/protocols/redis",
    "src/server",
];

/// The folders of the other packages, each with its files and folders of code.
const OTHER_PACKAGES: [(&str, &[&str]); 6] = [
    ("", &["src/lib.rs", "src/main.rs", "src/cli", "tests/cluster", "tests/bench"]),
    ("sim", &["sim/src", "sim/tests"]),
    ("sim/checker", &["sim/checker"]),
    ("sim/env", &["sim/env"]),
    ("sim/etcd", &["sim/etcd"]),
    ("sim/story", &["sim/story", "tests/core", "tests/stories", "tests/tidy"]),
];

/// The modules of the product and of the simulator. Each imports only modules before it.
const LAYERS: [(&str, &[&str]); 7] = [
    (
        "sim/checker/src",
        &[
            "text",
            "xml",
            "hash",
            "junit",
            "events",
            "history",
            "edn",
            "source",
            "timeline",
            "linear",
            "transactions",
            "models",
            "card",
            "judge",
        ],
    ),
    (
        "src/base",
        &[
            "log",
            "mutex",
            "gauge",
            "invariant",
            "planted",
            "probe",
            "buggify",
            "threshold",
            "backoff",
            "tagged",
            "types",
            "read_trace",
            "text",
            "config",
            "wire",
            "disk",
            "stored",
        ],
    ),
    (
        "src/core",
        &[
            "rejection",
            "health",
            "env",
            "fencing",
            "restore",
            "engine",
            "migrate",
            "data_dir_lifecycle",
            "raft",
            "shard",
            "store",
            "prophet",
        ],
    ),
    ("src/protocols/etcd", &["format", "host", "mvcc", "write", "watch", "api"]),
    (
        "src/node",
        &[
            "metrics",
            "error",
            "status",
            "budget",
            "access",
            "keyspaces",
            "router",
            "coordinator",
            "txn",
            "watch",
            "gateway",
            "port",
            "protocol",
            "accept_delay",
            "data",
            "driver",
            "context",
            "discovery",
            "join",
            "corruption",
            "monitor",
            "store_tasks",
            "inbound",
            "start",
        ],
    ),
    ("sim/story/src", &["show", "span", "invariant", "bugs", "check", "panic", "story"]),
    (
        "sim/src",
        &[
            "env",
            "junit",
            "history",
            "linear",
            "transactions",
            "show",
            "span",
            "interrupt",
            "parallel",
            "listener",
            "foreign",
            "invariant",
            "knobs",
            "target",
            "script",
            "check",
            "record",
            "world",
            "cluster",
            "fault",
            "plan",
            "client",
            "workload",
            "plan_file",
            "nemesis",
            "course",
            "orders",
            "run",
            "minimise",
            "replay",
            "testing",
            "chaos",
            "story",
            "search",
            "bench",
            "cli",
        ],
    ),
];

/// All files below `folder` with this extension, ascending.
fn files(folder: &str, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut paths = vec![Path::new(ROOT).join(folder)];
    while let Some(path) = paths.pop() {
        if fs::metadata(&path).unwrap().is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|found| found == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// The lines of all these files for which `reaches_wrong_node`, with their places.
fn wrong_lines(folders: &[&str], is_wrong: impl Fn(&str) -> bool) -> Vec<String> {
    let mut wrong = Vec::new();
    for path in folders.iter().flat_map(|folder| files(folder, "rs")) {
        let text = fs::read_to_string(&path).unwrap();
        let lines = text.lines().enumerate().filter(|(_, line)| is_wrong(line));
        let name = path.strip_prefix(ROOT).unwrap().display();
        wrong.extend(lines.map(|(number, line)| format!("{name}:{}: {}", number + 1, line.trim())));
    }
    wrong
}

/// The text of a comment that fills its line.
fn comment(line: &str) -> Option<&str> {
    line.trim_start().strip_prefix("//").map(|text| text.trim_start_matches(['/', '!', ' ']))
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_')
}

/// The code of a file, without its comments and its tests.
fn code(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap();
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    product.lines().filter(|line| comment(line).is_none()).collect()
}

/// The paths at the start of `text`: `a::{b, c::d}` has `a/b` and `a/c/d`.
fn paths(text: &str) -> Vec<PathBuf> {
    let text = text.trim_start();
    let Some(group) = text.strip_prefix('{') else {
        let (name, rest) = text.split_at(words(text).next().unwrap().len());
        return match rest.strip_prefix("::") {
            _ if name.is_empty() => Vec::new(),
            Some(rest) if !rest.starts_with(['<', '*']) => {
                paths(rest).iter().map(|path| Path::new(name).join(path)).collect()
            }
            _ => vec![name.into()],
        };
    };
    let (mut found, mut depth) = (paths(group), 0);
    for (at, letter) in group.char_indices() {
        match letter {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => found.extend(paths(&group[at + 1..])),
            _ => {}
        }
    }
    found
}

/// The paths that follow `prefix` in a text.
fn paths_after(text: &str, prefix: &str) -> Vec<PathBuf> {
    text.match_indices(prefix).flat_map(|(at, _)| paths(&text[at + prefix.len()..])).collect()
}

#[test]
fn modules_import_only_those_below_them() {
    for (root, layers) in LAYERS {
        let height = |module: &str| layers.iter().position(|layer| *layer == module);
        for path in files(root, "rs") {
            let name = path.strip_prefix(Path::new(ROOT).join(root)).unwrap();
            if name.iter().any(|part| part == "tests.rs" || part == "tests") {
                continue;
            }
            let module = name.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs");
            if matches!(module, "lib" | "main") {
                continue;
            }
            let own = height(module).unwrap_or_else(|| panic!("{root}/{module} has no place in LAYERS"));
            for other in paths_after(&code(&path), "crate::") {
                let other = other.iter().next().unwrap().to_str().unwrap();
                let is_below = height(other).is_none_or(|height| height <= own);
                assert!(is_below, "{root}/{}: {module} imports {other}, which is above it", name.display());
            }
        }
    }
}

/// The module that declares an item, also where another module exports it.
fn home(item: &Path, modules: &BTreeMap<PathBuf, String>) -> Option<PathBuf> {
    let (module, code) = item.ancestors().find_map(|module| modules.get_key_value(module))?;
    let name = item.strip_prefix(module).unwrap().iter().next();
    // A path of one name exports a crate or a macro, and leads to no other module.
    let is_export = |export: &PathBuf| export.iter().count() > 1 && export.file_name() == name;
    let export = paths_after(&code.replace("self::", ""), "pub use ").into_iter().find(is_export);
    export.map_or(Some(module.clone()), |export| home(&module.join(export), modules))
}

/// The modules that each one imports, without those that it is a part of.
fn imports(root: &str) -> BTreeMap<PathBuf, BTreeSet<PathBuf>> {
    let module =
        |path: &Path| if path.ends_with("mod.rs") { path.parent().unwrap().into() } else { path.with_extension("") };
    let sources = files(root, "rs").into_iter().filter(|path| !path.ends_with("tests.rs"));
    let modules: BTreeMap<PathBuf, String> = sources.map(|path| (module(&path), code(&path))).collect();
    let imports = modules.iter().map(|(module, code)| {
        let near = paths_after(code, "super::").into_iter().map(|item| module.with_file_name(item));
        let far = paths_after(code, "crate::").into_iter().map(|item| Path::new(ROOT).join(root).join(item));
        let homes = near.chain(far).filter_map(|item| home(&item, &modules));
        (module.clone(), homes.filter(|home| !module.starts_with(home)).collect())
    });
    imports.collect()
}

/// Files that import each other want another one below them. The simulator may have pairs.
#[test]
fn files_import_each_other_in_no_circle() {
    let product = PRODUCT.into_iter().chain(["src"]).map(|root| (root, 1));
    let simulator = ["sim/src", "sim/checker/src", "sim/env/src", "sim/story/src"].map(|root| (root, 2));
    for (root, files_max) in product.chain(simulator) {
        let mut reached = imports(root);
        for via in reached.keys().cloned().collect::<Vec<_>>() {
            let further = reached[&via].clone();
            reached
                .values_mut()
                .filter(|others| others.contains(&via))
                .for_each(|others| others.extend(further.clone()));
        }
        for (file, others) in &reached {
            let leads_back = |other: &&PathBuf| reached.get(*other).is_some_and(|back| back.contains(file));
            let circle: Vec<_> = others.iter().filter(leads_back).collect();
            assert!(circle.len() <= files_max, "these import each other: {circle:#?}");
        }
    }
}

/// A test that `cargo test` skips names the command that runs it. `.ci/longer.sh` looks for that mark in two places,
/// on the line above the function; `just soak` runs all.
#[test]
fn each_skipped_test_runs_elsewhere() {
    for path in files("sim/tests", "rs").into_iter().chain(files("tests", "rs")) {
        let text = fs::read_to_string(&path).unwrap();
        let is_searched =
            ["sim/tests/runs", "tests/cluster"].iter().any(|folder| path.starts_with(Path::new(ROOT).join(folder)));
        for rest in text.split("\n#[ignore").skip(1) {
            let (reason, code) = rest.split_once('\n').unwrap();
            let head = code.lines().next().unwrap();
            let is_picked = reason.ends_with("run by `.ci/run`\"]") && is_searched && head.contains("fn ");
            assert!(is_picked || reason.contains("run by `just soak`"), "nothing runs `{head}` of {}", path.display());
        }
    }
}

#[test]
fn each_dependency_is_used() {
    let product = PRODUCT.iter().map(|package| (*package, std::slice::from_ref(package)));
    for (package, sources) in product.chain(OTHER_PACKAGES) {
        let manifest = fs::read_to_string(Path::new(ROOT).join(package).join("Cargo.toml")).unwrap();
        let manifest: toml::Table = manifest.parse().unwrap();
        let text: String = sources
            .iter()
            .flat_map(|folder| files(folder, "rs"))
            .map(|path| fs::read_to_string(path).unwrap())
            .collect();
        for section in ["dependencies", "dev-dependencies"] {
            for name in manifest.get(section).and_then(toml::Value::as_table).into_iter().flat_map(toml::Table::keys) {
                let name = name.replace('-', "_");
                let is_used = words(&text).any(|word| word == name);
                assert!(is_used, "{package}/Cargo.toml: no file of the package uses {name}");
            }
        }
    }
}

/// `cargo install` of a package has the package's folder alone.
#[test]
fn packages_include_only_their_own_files() {
    for source in PRODUCT.into_iter().chain(["src", "sim/src", "sim/checker/src", "sim/env/src", "sim/story/src"]) {
        // Only tests compile the generators of the reference.
        let is_generator = |path: &PathBuf| path.ends_with("cli/reference.rs") || path.ends_with("reference/mod.rs");
        for path in files(source, "rs").into_iter().filter(|path| !is_generator(path)) {
            let depth = path.strip_prefix(Path::new(ROOT).join(source)).unwrap().components().count();
            // The server's packages leave out the folders beside their code.
            let outside = "../".repeat(if source.starts_with("src") { depth } else { depth + 1 });
            let code = code(&path);
            let leaves = |start: &&str| code.contains(&format!("{start}\"{outside}"));
            let found = ["include_str!(", "include_bytes!(", "#[path = "].into_iter().find(leaves);
            assert_eq!(found, None, "{} includes a file from outside its package", path.display());
        }
    }
}

/// A public item that no other line names is dead, and the compiler does not say so.
#[test]
fn each_public_item_is_used() {
    let read = |folders: &[&str]| -> Vec<String> {
        folders.iter().flat_map(|folder| files(folder, "rs")).map(|path| fs::read_to_string(path).unwrap()).collect()
    };
    let (texts, product) =
        (read(&["src", "sim", "tests"]), read(&["src", "sim/src", "sim/checker/src", "sim/env/src", "sim/story/src"]));
    let mut counts = BTreeMap::new();
    texts.iter().flat_map(|text| words(text)).for_each(|word| *counts.entry(word).or_insert(0) += 1);
    let mut dead = Vec::new();
    for line in product.iter().flat_map(|text| text.lines()) {
        let Some((_, item)) = line.split_once("pub ").filter(|(before, _)| before.trim().is_empty()) else { continue };
        let mut item = item.find("fn ").map_or(item, |at| &item[at..]).split_whitespace();
        let is_item = matches!(item.next(), Some("fn" | "struct" | "enum" | "trait" | "type" | "static" | "const"));
        let name = item.next().and_then(|name| words(name).next()).filter(|_| is_item);
        dead.extend(name.filter(|name| counts[name] == 1));
    }
    assert!(dead.is_empty(), "nothing uses {dead:?}");
}

#[test]
fn the_calls_that_only_linux_has_are_in_one_file() {
    let marks = ["target_os", "os::linux", "preadv2", "fallocate(", "fadvise(", "tcp_user_timeout", "death_signal"];
    let mut wrong = wrong_lines(&["src", "sim"], |line| marks.iter().any(|mark| line.contains(mark)));
    wrong.retain(|line| !line.starts_with("src/env/real/os.rs:"));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Code that listens by itself would have a port without the limits of all others.
#[test]
fn clippy_guards_each_way_to_listen() {
    let rules = fs::read_to_string(Path::new(ROOT).join("clippy.toml")).unwrap();
    let platform = code(&Path::new(ROOT).join("src/env/platform.rs"));
    let functions = platform.split("fn ").filter_map(|rest| words(rest).next());
    let ways: Vec<_> = functions.filter(|name| name.starts_with("listen")).collect();
    assert!(!ways.is_empty(), "`Platform` has moved");
    for name in ways {
        for owner in ["Platform", "Network"] {
            assert!(rules.contains(&format!("::{owner}::{name}\"")), "clippy.toml lacks {owner}::{name}");
        }
    }
}

/// A reader follows a write by that table.
#[test]
fn the_functions_that_the_architecture_names_exist() {
    let text = fs::read_to_string(Path::new(ROOT).join("ARCHITECTURE.md")).unwrap();
    let rows = text.lines().filter_map(|line| line.strip_prefix("| `")?.split_once(".rs` | `"));
    let mut count = 0;
    for (file, rest) in rows {
        let function = rest.split('`').next().unwrap();
        let code = fs::read_to_string(Path::new(ROOT).join(format!("src/{file}.rs"))).unwrap_or_default();
        assert!(code.contains(&format!("fn {function}")), "ARCHITECTURE.md: there is no {function} in src/{file}.rs");
        count += 1;
    }
    assert!(count > 5, "the table is gone");
}
