//! Only `src/base/stored` knows the magic values of released rows and messages.

use std::path::Path;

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
