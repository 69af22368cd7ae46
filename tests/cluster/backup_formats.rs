//! Compressed and encrypted backups, in a folder and in S3.

use std::{fs, io::Read, path::Path};

use flate2::read::MultiGzDecoder;

use crate::{
    s3::server::Server,
    support::{Folder, Node, done, single},
};

/// Two shards, of which one has a value that spans several pieces of a compressed file.
fn filled(folder: &Folder) -> Node {
    let node = single(folder, "");
    assert!(node.writes("a", "a-secret-value"));
    done(&node, &["split", "m"]);
    let long = String::from_iter((0..50_000).map(|number| format!("{number} ")));
    assert_eq!(node.request("PUT", "/kv/z", long.as_bytes()).status, 200);
    node
}

fn gunzip(bytes: &[u8]) -> String {
    let mut text = String::new();
    MultiGzDecoder::new(bytes).read_to_string(&mut text).unwrap();
    text
}

/// Changes a byte at the start, in the middle and at the end of `file`, cuts it and extends it. `is_refused` must notice each.
fn damage(file: &Path, is_refused: impl Fn() -> bool) {
    let sound = fs::read(file).unwrap();
    let flipped = |place: usize| [&sound[..place], &[sound[place] ^ 1], &sound[place + 1..]].concat();
    let (middle, last) = (sound.len() / 2, sound.len() - 1);
    let damaged = [
        flipped(0),
        flipped(40),
        flipped(middle),
        flipped(last),
        sound[..middle].to_vec(),
        [&sound[..], b"x"].concat(),
    ];
    for (number, bytes) in damaged.into_iter().enumerate() {
        fs::write(file, bytes).unwrap();
        assert!(is_refused(), "damage {number}");
    }
    fs::write(file, sound).unwrap();
}

#[test]
fn a_compressed_backup_is_gzip_and_is_read_without_an_option() {
    let folder = Folder::new();
    let s3 = Server::start();
    let old = filled(&folder);
    s3.ctl(&old, &["backup", "full", "--compress"], 0);
    let file = old.plan.folder.join("full/000002.rows");
    let stored = fs::read(&file).unwrap();
    assert!(gunzip(&stored).contains(" 49999 ") && stored.len() < gunzip(&stored).len() * 6 / 10);
    damage(&file, || s3.ctl(&old, &["backup", "full", "--verify"], 1).contains("000002.rows is damaged"));

    assert!(old.writes("b", "2"));
    s3.ctl(&old, &["backup", "s3://bucket/plain", "--since", "full"], 0);
    assert!(s3.bucket().objects.values().all(|(bytes, _)| bytes.starts_with(b"# matrixkv increment")));
    let new = single(&folder, "");
    s3.ctl(&new, &["restore", "s3://bucket/plain"], 0);
    assert!(done(&new, &["scan", "--all"]) == done(&old, &["scan", "--all"]));
}

#[expect(deprecated, reason = "keys of X25519 are the usual ones")]
pub mod encrypted {
    use age::{secrecy::ExposeSecret, x25519::Identity};

    use super::*;
    use crate::{backup_series::Series, s3::server::Fault};

    /// A new private key, the file with it as an editor on Windows saves that, and the public key.
    pub fn keys(folder: &Folder, name: &str) -> (Identity, String, String) {
        let identity = Identity::generate();
        let path = folder.0.join(name);
        fs::write(&path, format!("\u{feff}# a comment\r\n{} \r\n", identity.to_string().expose_secret())).unwrap();
        let public = identity.to_public().to_string();
        (identity, path.display().to_string(), public)
    }

    #[test]
    fn only_its_key_opens_a_backup() {
        let folder = Folder::new();
        let s3 = Server::start();
        let old = filled(&folder);
        let (identity, key, public) = keys(&folder, "key");
        let (_, other_key, _) = keys(&folder, "other");
        s3.ctl(&old, &["backup", "full", "--encrypt-to", &public], 0);
        let file = old.plan.folder.join("full/000001.rows");
        assert!(gunzip(&age::decrypt(&identity, &fs::read(&file).unwrap()).unwrap()).contains("a\ta-secret-value\n"));
        let verify = |options: &[&str], code| s3.ctl(&old, &[&["backup", "full", "--verify"], options].concat(), code);
        assert!(verify(&[], 1).contains("is encrypted; name the file with its private key in --identity"));
        assert!(verify(&["--identity", &other_key], 1).contains("is encrypted for another key"));
        damage(&file.with_file_name("000002.rows"), || verify(&["--identity", &key], 1).contains("is damaged"));

        assert!(old.writes("b", "2"));
        let night = "s3://bucket/night";
        s3.ctl(&old, &["backup", night, "--since", "full", "--encrypt-to", &public, "--identity", &key], 0);
        let new = single(&folder, "");
        s3.ctl(&new, &["restore", night], 1);
        s3.ctl(&new, &["restore", night, "--identity", &key], 0);
        assert!(done(&new, &["scan", "--all"]) == done(&old, &["scan", "--all"]));

        let private = identity.to_string();
        for option in ["--encrypt-to", "--identity"] {
            assert!(!s3.ctl(&old, &["backup", "new", option, private.expose_secret()], 2).contains("AGE-SECRET"));
        }
    }

    #[test]
    fn a_spare_key_opens_a_backup_and_a_locked_identity_is_named() {
        let folder = Folder::new();
        let s3 = Server::start();
        let node = filled(&folder);
        let [(identity, key, public), (_, spare_key, spare)] = ["key", "spare"].map(|name| keys(&folder, name));
        s3.ctl(&node, &["backup", "full", "--encrypt-to", &public, "--encrypt-to", &spare], 0);
        for key in [&key, &spare_key] {
            s3.ctl(&node, &["backup", "full", "--verify", "--identity", key], 0);
        }
        s3.ctl(&node, &["backup", "plain", "--encrypt-to", ""], 2);

        fs::write(&key, age::encrypt(&identity.to_public(), b"a key").unwrap()).unwrap();
        let refusal = s3.ctl(&node, &["backup", "full", "--verify", "--identity", &key], 2);
        assert!(refusal.contains("passphrase") && !refusal.contains("UTF-8"), "{refusal}");
    }

    #[test]
    fn a_series_that_is_encrypted_again_stays_verified_unless_a_file_is_cut() {
        let folder = Folder::new();
        let s3 = Server::start();
        let node = filled(&folder);
        let series = Series { s3: &s3, node: &node, root: "nightly" };
        let [(old, _, public), (new, ..)] = ["old", "new"].map(|name| keys(&folder, name));
        series.add(&["--keep", "1", "--encrypt-to", &public]);
        let file = node.plan.folder.join(series.path(0)).join("000002.rows");
        let stored = age::encrypt(&new.to_public(), &age::decrypt(&old, &fs::read(&file).unwrap()).unwrap()).unwrap();
        fs::write(&file, &stored).unwrap();
        assert_eq!(series.summary(), "1");
        fs::write(&file, &stored[..stored.len() - 1]).unwrap();
        assert_eq!(series.summary(), "1:damaged");
    }

    #[test]
    fn an_interrupted_backup_does_not_mix_plain_and_encrypted_files() {
        let folder = Folder::new();
        let s3 = Server::start();
        let node = filled(&folder);
        let (_, key, public) = keys(&folder, "key");
        let (with, without) = (["--identity", &key, "--encrypt-to", &public], ["--identity", &key]);
        for (place, begun, other) in [("s3://bucket/a", &with[..], &without[..]), ("s3://bucket/b", &without, &with)] {
            let backup = |options: &[&str], code| s3.ctl(&node, &[&["backup", place], options].concat(), code);
            s3.set_faults(|request| {
                if request.key.ends_with("2.rows") { Fault::Refuse(403, "AccessDenied") } else { Fault::None }
            });
            backup(begun, 1);
            s3.set_faults(|_| Fault::None);
            assert!(backup(other, 1).contains("--encrypt-to; name another folder"));
            backup(begun, 0);
            assert!(backup(&["--verify", "--identity", &key], 0).contains("has 2 keys"));
        }
    }

    #[test]
    fn no_backup_that_the_identity_opens_is_pruned_for_one_that_it_does_not() {
        let folder = Folder::new();
        let s3 = Server::start();
        let node = filled(&folder);
        let series = Series { s3: &s3, node: &node, root: "nightly" };
        let (_, key, public) = keys(&folder, "key");
        let (_, _, lost) = keys(&folder, "lost");
        series.add(&["--keep", "2", "--encrypt-to", &public, "--identity", &key]);
        let mismatched = ["backup", "nightly", "--keep", "1", "--encrypt-to", &lost, "--identity", &key];
        assert!(s3.ctl(&node, &mismatched, 2).contains("--identity has no private key for --encrypt-to"));
        assert_eq!(series.summary(), "1");

        series.add(&["--keep", "2", "--encrypt-to", &lost]);
        series.add(&["--keep", "2", "--encrypt-to", &public, "--identity", &key]);
        assert_eq!(series.summary(), "1 2 3", "the second backup does not count");
        series.add(&["--keep", "2", "--encrypt-to", &public, "--identity", &key]);
        assert_eq!(series.summary(), "3 4");
    }

    #[test]
    fn an_increment_needs_only_the_key_of_its_own_run() {
        let folder = Folder::new();
        let s3 = Server::start();
        let node = filled(&folder);
        let series = Series { s3: &s3, node: &node, root: "nightly" };
        let (old, _, old_public) = keys(&folder, "old");
        let (new, new_key, new_public) = keys(&folder, "new");
        let both = folder.0.join("both").display().to_string();
        fs::write(&both, [old, new].map(|key| key.to_string().expose_secret().to_owned()).join("\n")).unwrap();
        let is_increment = |options: &[&str]| {
            let options = [&["--keep", "9", "--increments", "9", "--identity", &both], options].concat();
            series.add(&options).contains("of changes since")
        };
        assert!(!is_increment(&["--encrypt-to", &old_public]));
        assert!(!is_increment(&["--encrypt-to", &new_public]), "the key has changed");
        assert!(is_increment(&["--encrypt-to", &new_public]));
        s3.ctl(&node, &["backup", &series.path(2), "--verify", "--identity", &new_key], 0);
        assert!(!is_increment(&[]), "the encryption has ended");
        s3.ctl(&node, &["backup", &series.path(3), "--verify"], 0);
    }

    #[test]
    fn a_series_is_verified_and_pruned_with_the_public_key_alone() {
        let folder = Folder::new();
        let s3 = Server::start();
        let node = filled(&folder);
        let (_, key, public) = keys(&folder, "key");
        for root in ["nightly", "s3://bucket/nightly"] {
            let series = Series { s3: &s3, node: &node, root };
            let nightly = ["--keep", "1", "--encrypt-to", &public];
            assert!(series.add(&nightly).contains("the backup is sound"));
            let increments = [&nightly[..], &["--increments", "1"]].concat();
            assert!(s3.ctl(&node, &[&["backup", root], &increments[..]].concat(), 2).contains("needs --identity"));
            series.add(&[&increments[..], &["--identity", &key]].concat());
            let mine = format!("{root}/mine");
            s3.ctl(
                &node,
                &["backup", &mine, "--since", &series.path(1), "--encrypt-to", &public, "--identity", &key],
                0,
            );
            series.add(&nightly);
            series.add(&nightly);
            assert_eq!(series.summary(), "mine:manual 1 2 4");
            s3.ctl(&node, &["backup", &mine, "--verify", "--identity", &key], 0);
        }
        assert!(s3.bucket().objects.keys().all(|key| !key.contains("/000003-")));
    }
}
