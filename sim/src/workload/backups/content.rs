//! Checks that a restored cluster equals its backup: it has the same keys, values, users and settings, and each TTL is
//! shorter by the time since the backup's timestamp. Backup files are parsed here independently of the product's
//! reader.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use matrixkv::{
    client::row_format::unescape,
    etcd_layer::rows::{self, Head},
    types::KeyRange,
};
use serde_json::Value;

use crate::show;

/// A value and its remaining TTL.
pub type Row = (Vec<u8>, Option<Duration>);

/// Rows by key.
pub type Rows = BTreeMap<Vec<u8>, Row>;

/// The content of a backup, or of a cluster.
#[derive(Default)]
pub struct Content {
    /// All keys.
    pub rows: Rows,
    /// Users and settings, as returned by `GET /export/metadata`.
    pub metadata: Value,
    /// The Unix time at which the remaining TTLs were measured.
    pub stamp: Option<Duration>,
}

impl Content {
    /// Applies the backup files in `text` as an increment on top of this content, and returns the result.
    pub fn with_files(mut self, text: &str) -> Content {
        let (mut written, mut ttl) = (Rows::new(), None);
        // For each range, keyed by its first key: the milliseconds by which the TTLs of unchanged keys have decreased.
        let mut aged: BTreeMap<Vec<u8>, i64> = BTreeMap::new();
        let bytes = |text| unescape(text).unwrap_or_default();
        self.stamp = None;
        for line in text.lines() {
            if let Some(json) = line.strip_prefix("# metadata ") {
                self.metadata = serde_json::from_str(json).unwrap_or_default();
            } else if let Some(digits) = line.strip_prefix("# stamp ") {
                self.stamp = self.stamp.max(digits.parse().ok().map(Duration::from_millis));
            } else if let Some(text) = line.strip_prefix("# ttl ") {
                ttl = text.trim_end_matches("ms").parse().ok().map(Duration::from_millis);
            } else if let Some(key) = line.strip_prefix("# deleted ") {
                self.rows.remove(&bytes(key));
            } else if let Some((start, _)) =
                line.strip_prefix("# matrixkv rows\t").and_then(|ends| ends.split_once('\t'))
            {
                aged.insert(bytes(start), 0);
            } else if let Some((millis, key)) = line.strip_prefix("# aged ").and_then(|rest| rest.split_once("ms ")) {
                aged.insert(bytes(key), millis.parse().unwrap_or_default());
            } else if let Some((key, value)) = line.split_once('\t').filter(|_| !line.starts_with('#')) {
                written.insert(bytes(key), (bytes(value), ttl.take()));
            }
        }
        for (key, (_, ttl)) in &mut self.rows {
            let by = aged.range(..=key.clone()).next_back().map_or(0, |(_, by)| *by);
            *ttl = ttl.map(|left| Duration::from_millis((left.as_millis() as i64 - by).max(0) as u64));
        }
        self.rows.append(&mut written);
        self
    }

    /// Shortens the TTLs by the least amount required of a restore that starts after `unix_time`, and removes the keys
    /// that have expired by then.
    pub fn age_to(&mut self, unix_time: Duration) {
        let passed = self.stamp.map_or(Duration::ZERO, |stamp| unix_time.saturating_sub(stamp));
        for (_, ttl) in self.rows.values_mut() {
            *ttl = ttl.map(|ttl| ttl.saturating_sub(passed));
        }
        self.rows.retain(|_, (_, ttl)| passed.is_zero() || *ttl != Some(Duration::ZERO));
    }

    /// Returns the parts of `range` in which a backup must have every row. For each etcd keyspace, the backup may omit
    /// the log and commit part rows up to the applied mark in its head row, and the rows that count the applier's
    /// transactions.
    pub fn without_dead_rows(&self, mut range: KeyRange) -> Vec<KeyRange> {
        let names =
            self.rows.keys().filter(|key| range.contains(key)).filter_map(|key| rows::RowKeyBuilder::keyspace_of(key));
        let mut parts = Vec::new();
        for rows in BTreeSet::from_iter(names).into_iter().map(rows::RowKeyBuilder::for_keyspace) {
            let head = self.rows.get(&rows.head_row_key()[..]).map(|(value, _)| value.clone().into());
            let Ok(Head { applied, .. }) = Head::decode_row(head.as_ref()) else { continue };
            let dead = [
                (rows.log_row_key(0), rows.log_row_key(applied + 1).into()),
                (rows.commit_part_row_key(0, 0, 0), rows.commit_part_row_key(applied, 0, 0).into()),
                (rows.legacy_fencing_token_key(), KeyRange::of_prefix(&rows.legacy_fencing_token_key()).end),
            ];
            for (start, end) in dead {
                parts.push(KeyRange { start: std::mem::replace(&mut range.start, end), end: start.into() });
            }
        }
        parts.push(range);
        parts
    }

    /// Returns the users in the metadata.
    pub fn users(&self) -> &[Value] {
        self.metadata["users"].as_array().map_or(&[], Vec::as_slice)
    }

    /// Compares this backup with a cluster whose restore started `age` ago. Fails with the first difference.
    pub fn check_restored(&self, restored: &Content, age: Duration) -> Result<(), String> {
        compare(&restored.rows, &self.rows, |_| true, aged_up_to(age))?;
        for (part, wanted) in [("users", &self.users_after_restore()), ("settings", &self.metadata["settings"])] {
            let found = &restored.metadata[part];
            if found != wanted {
                return Err(format!("has the {part} {found}, and a restore must give it {wanted}"));
            }
        }
        Ok(())
    }

    /// Returns the users expected after a restore. A cluster rejects a new user whose etcd keyspace another user
    /// shares, unless the new user names that keyspace explicitly, so the restore adds the name. The default keyspace
    /// may belong to any user.
    fn users_after_restore(&self) -> Value {
        fn keyspace_of(user: &Value) -> Option<&Value> {
            user.get("keyspace").or(user.get("limited-keyspace"))
        }
        let shared = Vec::from_iter(self.users().iter().filter_map(keyspace_of));
        let mut users = self.users().to_vec();
        for user in &mut users {
            if keyspace_of(user).is_none() && shared.iter().any(|name| **name == user["name"] || *name == "default") {
                user["keyspace"] = user["name"].clone();
            }
        }
        users.into()
    }
}

/// Returns the rows that a restore must copy from the etcd keyspaces in `all`: their keys, their leases, and the log
/// that is not yet applied to the keys. The reserved prefix is stripped, so that an error shows the rest of a key.
pub fn keyspace_rows(all: &Rows) -> Rows {
    let mut live = Rows::new();
    for (key, row) in all {
        let Some(layout) = rows::RowKeyBuilder::keyspace_of(key).map(rows::RowKeyBuilder::for_keyspace) else {
            continue;
        };
        let head = all.get(&layout.head_row_key()[..]).map(|(value, _)| value.clone().into());
        // A restore skips a keyspace in which no key was ever written.
        let Ok(Head { applied, revision: 2.., .. }) = Head::decode_row(head.as_ref()) else { continue };
        let ranges = [
            layout.lease_attachment_key(0, &[])..layout.log_row_key(0),
            // Stop before the empty log row with which a restore raises the revision.
            layout.log_row_key(applied + 1)..layout.log_row_key(rows::RESTORE_REVISION_BUMP),
            layout.lease_key(0)..layout.applier_id_key(),
            layout.commit_part_row_key(applied, 0, 0)..layout.legacy_fencing_token_key(),
        ];
        if ranges.iter().any(|range| range.start[..] <= key[..] && key[..] < range.end[..]) {
            live.insert(key[rows::RESERVED_RANGE_START.len()..].to_vec(), row.clone());
        }
    }
    live
}

/// Checks that `found` and `wanted` agree on each key that `is_compared`. For a wanted row with a TTL, `ttl_fits` gets
/// that TTL and the one that was found, which is `None` if the key is missing.
pub fn compare(
    found: &Rows,
    wanted: &Rows,
    is_compared: impl Fn(&[u8]) -> bool,
    ttl_fits: impl Fn(Duration, Option<Duration>) -> bool,
) -> Result<(), String> {
    for key in found.keys().chain(wanted.keys()).filter(|key| is_compared(key)) {
        let rows = [found.get(key), wanted.get(key)];
        let is_equal = match rows {
            [None, Some((_, Some(ttl)))] => ttl_fits(*ttl, None),
            [Some((value, Some(left))), Some((other, Some(ttl)))] => value == other && ttl_fits(*ttl, Some(*left)),
            [found, wanted] => found == wanted,
        };
        if !is_equal {
            let [found, wanted] = rows.map(|row| row.map(|(value, ttl)| (name(value), value.len(), ttl)));
            return Err(format!("has {} as {found:?} instead of {wanted:?} (value, length, TTL)", name(key)));
        }
    }
    Ok(())
}

/// Returns a `ttl_fits` for [`compare`] that lets a TTL decrease by up to `age`, and its key expire if nothing is left.
pub fn aged_up_to(age: Duration) -> impl Fn(Duration, Option<Duration>) -> bool {
    // A node counts whole milliseconds.
    move |ttl, left| (ttl.saturating_sub(age + Duration::from_millis(2))..=ttl).contains(&left.unwrap_or_default())
}

/// Formats the first bytes of a key or value for an error message.
pub fn name(key: &[u8]) -> String {
    show::bytes(&key[..key.len().min(24)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_difference_is_found() {
        let backup = "# ttl 5000ms\na\t1\nb\t\\x00\n# metadata {\"users\":[1],\"settings\":2}\n";
        let check = |old: &str, new: &str, seconds| {
            let restored = Content::default().with_files(&backup.replace(old, new));
            Content::default().with_files(backup).check_restored(&restored, Duration::from_secs(seconds)).is_ok()
        };
        assert!(check("5000", "4000", 1) && check("# ttl 5000ms\na\t1\n", "", 5));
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
            assert!(!check(old, new, 1), "{old:?} became {new:?}");
        }
    }

    #[test]
    fn a_restore_names_only_the_keyspaces_that_are_shared() {
        let with_users = |owner: &str, other: &str| {
            let users = format!(r#"[{{"name":"a"{owner}}},{{"name":"b","keyspace":"a"}},{{"name":"c"{other}}}]"#);
            Content::default().with_files(&format!(r#"# metadata {{"users":{users}}}"#))
        };
        let check = |owner, other| with_users("", "").check_restored(&with_users(owner, other), Duration::ZERO).is_ok();
        let [own, other] = [r#","keyspace":"a""#, r#","keyspace":"c""#];
        assert_eq!([check(own, ""), check("", ""), check(other, ""), check(own, other)], [true, false, false, false]);
    }
}
