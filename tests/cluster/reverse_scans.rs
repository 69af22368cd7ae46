//! Scans that run backwards, over HTTP and in `ctl`.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::{
    support::{Folder, Node, asked, ctl, done, single},
    users::add,
    watch_http::{bearer, send},
};

const KEYS: [&str; 7] = ["job", "jobs/1", "jobs/2", "jobs/3", "jobs/4", "jobs0", "k"];

/// A node with `KEYS` in five shards, of which one is empty.
fn filled(folder: &Folder) -> Node {
    let node = single(folder, "");
    assert!(KEYS.iter().all(|key| node.writes(key, "v")));
    for boundary in ["jobs/2", "jobs/31", "jobs/32", "jobs0"] {
        done(&node, &["split", boundary]);
    }
    node
}

fn keys_of(page: &Value) -> Vec<String> {
    page["rows"].as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn pages_of_any_length_have_each_key_once_from_the_last_to_the_first() {
    let folder = Folder::new();
    let node = filled(&folder);
    let cut: Value = serde_json::from_str(&node.request("POST", "/cuts", b"").body).unwrap();
    assert!(node.writes("jobs/5", "v"));
    let in_cut = format!("&cut={}", cut["cut"].as_str().unwrap());
    for (moment, newest) in [("", 5), ("&keys-only=true", 5), (&in_cut, 4)] {
        for limit in 1..=6 {
            let mut keys = Vec::new();
            let mut end = Some(String::new());
            while let Some(before) = end {
                let page = asked(&node, &format!("/scan?reverse=true&prefix=jobs/&limit={limit}&end={before}{moment}"));
                keys.extend(keys_of(&page));
                end = page["next"].as_str().map(String::from);
            }
            assert_eq!(keys, Vec::from_iter((1..=newest).rev().map(|job| format!("jobs/{job}"))), "{limit}{moment}");
        }
    }
    let page = |query: &str| asked(&node, &format!("/scan?reverse=true&{query}"));
    assert_eq!(page("limit=1"), json!({"rows": [{"key": "k", "value": "v"}], "next": "k", "error": ""}));
    assert_eq!(keys_of(&page("start=jobs/2&end=jobs/4&consistent=true")), ["jobs/3", "jobs/2"]);
    assert_eq!(keys_of(&page("end-base64=am9icy8y")), ["jobs/1", "job"]);
    for wrong in ["count-only=true", "prefix=b&end=a", "prefix=b&end=b", "start=b&end=a", "end=a&end-base64=Yg%3D%3D"] {
        assert_eq!(node.request("GET", &format!("/scan?reverse=true&{wrong}"), b"").status, 400, "{wrong}");
    }
}

#[test]
fn ctl_prints_the_same_range_backwards() {
    let folder = Folder::new();
    let node = filled(&folder);
    // No text lies just behind this prefix.
    assert!(node.writes("\u{bf}1", "v") && node.writes("\u{c0}", "v"));
    for range in
        [&[][..], &["jobs/2", "jobs0"], &["--prefix", "jobs/"], &["--prefix", "\u{bf}"], &["k", "--consistent"]]
    {
        let forwards = done(&node, &[&["scan"], range].concat());
        let backwards = done(&node, &[&["scan", "--reverse"], range].concat());
        assert!(!forwards.is_empty() && forwards.lines().rev().eq(backwards.lines()), "{range:?}: {backwards}");
    }
    let (code, out, error) = ctl(&node, &["scan", "--reverse", "--prefix", "jobs/", "--limit", "2", "--keys-only"]);
    assert_eq!((code, out.as_str()), (0, "jobs/4\njobs/3\n"));
    assert!(error.contains("before \"jobs/3\""), "{error}");
}

#[test]
fn a_user_gets_text_as_next_between_two_prefixes() {
    let folder = Folder::new();
    let node = single(&folder, "");
    // No text lies just behind the first prefix.
    assert!(["\u{bf}1", "\u{c0}", "\u{c1}1"].iter().all(|key| node.writes(key, "v")));
    let root = add(None, &node, &["root", "--role", "admin"]);
    let token = add(Some(&root), &node, &["app", "--read", "\u{bf}", "--read", "\u{c1}"]);
    let mut keys = Vec::new();
    let mut end = Some(String::new());
    while let Some(before) = end {
        let request = format!("GET /scan?reverse=true&end={}", utf8_percent_encode(&before, NON_ALPHANUMERIC));
        let page: Value = serde_json::from_str(&send(&node, &request, &bearer(&token), "").answer().body).unwrap();
        keys.extend(keys_of(&page));
        end = page["next"].as_str().map(String::from);
    }
    assert_eq!(keys, ["\u{c1}1", "\u{bf}1"]);
}
