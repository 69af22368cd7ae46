//! A restored cluster equals its backup: it has the same keys with the same values, no lifetime is longer or lost, and
//! it has the same users and settings. The files are read here without the product's reader.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::http::rows::unescape;
use serde_json::Value;

use crate::show;

/// By key: the value, and the rest of its lifetime.
pub type Rows = BTreeMap<Vec<u8>, (Vec<u8>, Option<Duration>)>;

/// The content of a backup, or of a cluster.
#[derive(Default)]
pub struct Content {
    /// All keys.
    pub rows: Rows,
    /// Users and settings, as `GET /export/metadata` has them.
    pub metadata: Value,
}

impl Content {
    /// The content of the files of a backup.
    pub fn of_files(text: &str) -> Content {
        let mut content = Content::default();
        let mut lifetime = None;
        for line in text.lines() {
            if let Some(json) = line.strip_prefix("# metadata ") {
                content.metadata = serde_json::from_str(json).unwrap_or_default();
            } else if let Some(ttl) = line.strip_prefix("# ttl ") {
                lifetime = ttl.trim_end_matches("ms").parse().ok().map(Duration::from_millis);
            } else if let Some((key, value)) = line.split_once('\t').filter(|_| !line.starts_with('#')) {
                let [key, value] = [key, value].map(|text| unescape(text).unwrap_or_default());
                content.rows.insert(key, (value, lifetime.take()));
            }
        }
        content
    }

    /// The users.
    pub fn users(&self) -> &[Value] {
        self.metadata["users"].as_array().map_or(&[], Vec::as_slice)
    }

    /// The first difference between this backup and a cluster whose restore began `age` ago.
    pub fn judge_restored(&self, restored: &Content, age: Duration) -> Result<(), String> {
        if let Some(key) = restored.rows.keys().find(|key| !self.rows.contains_key(*key)) {
            return Err(format!("has {}, which the backup lacks", name(key)));
        }
        has_rows(&restored.rows, &self.rows, age)?;
        ["users", "settings"].into_iter().try_for_each(|part| match (&restored.metadata[part], &self.metadata[part]) {
            (found, saved) if found == saved => Ok(()),
            (found, saved) => Err(format!("has the {part} {found}, and the backup has {saved}")),
        })
    }
}

/// Whether `found` has each of the `wanted` rows, whose lifetimes may have run for `age` since.
pub fn has_rows(found: &Rows, wanted: &Rows, age: Duration) -> Result<(), String> {
    for (key, (value, lifetime)) in wanted {
        // A node counts whole milliseconds.
        let least = lifetime.map(|lifetime| lifetime.saturating_sub(age + Duration::from_millis(2)));
        match found.get(key) {
            None if least == Some(Duration::ZERO) => {}
            None => return Err(format!("lacks {}", name(key))),
            Some((other, _)) if other != value => return Err(format!("has another value of {}", name(key))),
            Some((_, left)) if (least..=*lifetime).contains(left) => {}
            Some((_, left)) => return Err(format!("has {} with the TTL {left:?}, not {lifetime:?}", name(key))),
        }
    }
    Ok(())
}

fn name(key: &[u8]) -> String {
    show::bytes(&key[..key.len().min(24)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_difference_is_found() {
        let backup = "# ttl 5000ms\na\t1\nb\t\\x00\n# metadata {\"users\":[1],\"settings\":2}\n";
        let judge = |old: &str, new: &str, seconds| {
            let restored = Content::of_files(&backup.replace(old, new));
            Content::of_files(backup).judge_restored(&restored, Duration::from_secs(seconds)).is_ok()
        };
        assert!(judge("5000", "4000", 1) && judge("# ttl 5000ms\na\t1\n", "", 5));
        for (old, new) in [
            ("5000", "5001"),
            ("5000", "3900"),
            ("# ttl 5000ms\n", ""),
            ("# ttl 5000ms\na\t1\n", ""),
            ("b\t", "# ttl 1ms\nb\t"),
            ("b\t\\x00", "b\t"),
            ("b\t", "c\t\nb\t"),
            ("[1]", "[]"),
            (":2", ":3"),
        ] {
            assert!(!judge(old, new, 1), "{old:?} became {new:?}");
        }
    }
}
