//! The boundaries between the crates.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use super::{ROOT, comment, wrong_lines};

/// All crates that a package or its tests need, with any feature.
fn dependencies(package: &str) -> BTreeSet<String> {
    let lock: toml::Table = fs::read_to_string(Path::new(ROOT).join("Cargo.lock")).unwrap().parse().unwrap();
    let locked = lock["package"].as_array().unwrap();
    let mut found = BTreeSet::new();
    let mut pending = vec![package];
    while let Some(name) = pending.pop() {
        // The lock file covers all targets. Only WebAssembly builds js-sys, which names tokio for Emscripten.
        if name == "js-sys" || !found.insert(name.to_owned()) {
            continue;
        }
        let versions = locked.iter().filter(|entry| entry["name"].as_str() == Some(name));
        for dependency in versions.filter_map(|entry| entry.get("dependencies")?.as_array()).flatten() {
            // A crate that is locked in several versions has its version behind its name.
            pending.extend(dependency.as_str().unwrap().split(' ').next());
        }
    }
    found
}

#[test]
fn the_core_depends_on_no_runtime() {
    for package in ["matrixkv-core", "matrixkv-story"] {
        let found = dependencies(package);
        assert!(found.contains("redb"));
        for banned in ["tokio", "hyper", "rustls", "mlua", "madsim"] {
            assert!(!found.contains(banned), "{package} depends on {banned}");
        }
    }
}

#[test]
fn the_server_depends_on_no_simulator() {
    assert!(dependencies("matrixkv-sim").contains("madsim"));
    assert!(!dependencies("matrixkv").contains("madsim"));
}

#[test]
fn the_kernel_depends_on_none_of_its_users() {
    let kernel = dependencies("matrixkv-node");
    for user in ["matrixkv-http", "matrixkv-redis", "matrixkv-etcd", "matrixkv-backup", "mlua"] {
        assert!(dependencies("matrixkv").contains(user) && !kernel.contains(user), "the node depends on {user}");
    }
}

/// A protocol with the router could skip the gateway's checks of permissions and limits.
#[test]
fn only_the_etcd_adapter_takes_the_router() {
    let takes_router = |line: &str| line.contains("router_bypassing_gateway");
    assert!(!wrong_lines(&["src/server/etcd"], takes_router).is_empty(), "the method has another name");
    let wrong = wrong_lines(&["src/protocols"], takes_router);
    assert!(wrong.is_empty(), "use the `Gateway`:\n{}", wrong.join("\n"));
}

/// The `protobuf-build` of the registry runs `protoc`.
#[test]
fn the_messages_of_raft_are_generated_without_protoc() {
    assert!(dependencies("protobuf-build").contains("protobuf-codegen-pure"));
}

/// The macros of `tracing` would name the inner crate, which no filter in `MATRIXKV_LOG` does.
#[test]
fn inner_crates_log_under_their_public_paths() {
    let wrong = wrong_lines(
        &["src/core", "src/backup", "src/client", "src/env", "src/node", "src/protocols", "src/server"],
        |line| comment(line).is_none() && line.replace("tracing::field", "").contains("tracing::"),
    );
    assert!(wrong.is_empty(), "use the macros of `crate::log`:\n{}", wrong.join("\n"));
}

/// Cargo.toml turns debug assertions off for these crates, so one there would never run.
#[test]
fn only_the_core_has_debug_assertions() {
    let folders = [
        "src/cli",
        "src/ctl",
        "src/backup",
        "src/base",
        "src/client",
        "src/env",
        "src/node",
        "src/protocols",
        "src/server",
        "sim",
        "tests/core",
        "tests/stories",
    ];
    let wrong = wrong_lines(&folders, |line| line.contains("debug_assert"));
    assert!(wrong.is_empty(), "use `assert!`:\n{}", wrong.join("\n"));
}

/// A caller that compared the text of a status would miss the other errors with the same cause.
#[test]
fn only_the_edges_of_the_etcd_layer_see_a_status() {
    let folders =
        ["src/protocols/etcd/host", "src/protocols/etcd/mvcc", "src/protocols/etcd/write", "src/protocols/etcd/watch"];
    let wrong = wrong_lines(&folders, |line| super::words(line).any(|word| word == "Status"));
    assert!(wrong.is_empty(), "use `Error` and its `Cause`:\n{}", wrong.join("\n"));
}

/// Without its crates a binary does not compile either way, but the compiler reports the refusal first.
#[test]
fn the_binaries_refuse_to_abort_on_a_panic() {
    for (main, strategy) in
        ["src/main.rs", "sim/src/main.rs"].into_iter().flat_map(|main| [(main, "abort"), (main, "unwind")])
    {
        let arguments = ["--edition=2024", "--emit=metadata=-", &format!("-Cpanic={strategy}"), main];
        let errors = Command::new("rustc").args(arguments).current_dir(ROOT).output().unwrap().stderr;
        let is_refused = String::from_utf8_lossy(&errors).contains("error: MatrixKV needs `panic = \"unwind\"`");
        assert_eq!(is_refused, strategy == "abort", "{main} with {strategy}");
    }
}
