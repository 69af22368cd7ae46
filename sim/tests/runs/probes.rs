//! Tests the probe registry that the linker assembles from all crates.

use matrixkv::probe::all_probes;

#[test]
fn routes_and_commands_are_declared() {
    let situations: Vec<_> = all_probes().iter().map(|probe| probe.description).collect();
    for situation in [
        "HTTP serves POST /set",
        "HTTP serves a key with HEAD",
        "HTTP serves POST /prophet",
        "HTTP serves GET /ui/events",
        "Prophet's URL serves GET /members",
        "Redis serves INCRBYFLOAT",
        "Redis serves EXEC",
        "POST /operators accepts give-up",
        "POST /users accepts remove",
        "POST /config sets max-replicas",
    ] {
        assert!(situations.contains(&situation), "{situation}");
    }
}

#[test]
fn each_situation_is_declared_once() {
    let mut situations: Vec<_> = all_probes().iter().map(|probe| probe.description).collect();
    situations.sort_unstable();
    assert_eq!(situations.windows(2).find(|pair| pair[0] == pair[1]), None);
}

/// A linker may drop a library's registrations, and a sweep cannot report an unregistered probe as unreached.
#[test]
fn each_probe_of_the_sources_is_declared() {
    let declared = all_probes();
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut paths = Vec::from(
        ["backup", "client", "core", "env", "node", "protocols", "server"].map(|name| root.join("src").join(name)),
    );
    let mut count = 0;
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        for (line, text) in (1..).zip(std::fs::read_to_string(&path).unwrap().lines()) {
            if text.trim_start().starts_with("probe!(") && !text.contains('$') {
                let is_declared = declared.iter().any(|probe| probe.line == line && path.ends_with(probe.file));
                assert!(is_declared, "{}:{line}", path.display());
                count += 1;
            }
        }
    }
    assert!(count > 100, "only {count} probes were found");
}
