//! Only `src/base/stored` knows the magic values of released rows and messages, and only `migrate` knows old versions.

use std::path::Path;

use matrixkv::types::ClusterVersion;

use super::{ROOT, code, files};

/// The code of such values, without its spaces.
const MAGIC: [&str; 20] = [
    // In the place of the hash of a write.
    "[0xfa;16]",
    "[0xfb;16]",
    "[0xfc;16]",
    "[0xfd;16]",
    "[0xfe;16]",
    "[0xff;16]",
    // Grants of a user.
    r"\xffkeyspace",
    r"\xffbackup",
    r"\xffold-token",
    r"\xfffields",
    // Labels of a store.
    "matrixkv-holds-upgrade",
    "matrixkv-finishes-upgrade",
    "matrixkv-etcd-url",
    "matrixkv-etcd-retention",
    "matrixkv-restored",
    r"\0fields",
    // Ids that no replica and no call has.
    "ReplicaId(u64::MAX",
    "CallId(u64::MAX",
    // The way to reserve another label.
    ".labels.push(",
    ".labels.extend(",
];

#[test]
fn magic_values_stay_in_the_frozen_folder() {
    let frozen = Path::new(ROOT).join("src/base/stored");
    let mut wrong = Vec::new();
    for path in files("src", "rs") {
        if !path.starts_with(&frozen) && !path.ends_with("tests.rs") {
            let code = code(&path).replace(' ', "");
            wrong.extend(MAGIC.iter().filter(|magic| code.contains(*magic)).map(|magic| (path.clone(), magic)));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}: give the type a field, see the recipes in CONTRIBUTING.md");
}

/// Code that can name no version below `OLDEST_SUPPORTED` can have no gate for one.
#[test]
fn only_migrate_names_an_old_version() {
    let is_within =
        |path: &Path, places: &[&str]| places.iter().any(|place| path.starts_with(Path::new(ROOT).join(place)));
    let mut wrong = Vec::new();
    for path in files("src", "rs").into_iter().filter(|path| !is_within(path, &["src/core/migrate"])) {
        let code = code(&path);
        for rest in code.split("ClusterVersion(").skip(1).filter(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
        {
            let number: u16 = rest.split(')').next().unwrap().parse().unwrap();
            let is_current = number == ClusterVersion::FIRST.0 || number >= ClusterVersion::OLDEST_SUPPORTED.0;
            if !is_current || !is_within(&path, &["src/base/types/version.rs"]) {
                wrong.push(format!("{}: ClusterVersion({number})", path.display()));
            }
        }
        if code.to_lowercase().contains("old_layout") && !is_within(&path, &["src/core/engine"]) {
            wrong.push(format!("{}: old_layout", path.display()));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}: old versions and formats belong in src/core/migrate");
}
