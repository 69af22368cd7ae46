//! Loads the etcd rows in a file for `ctl load`, such as the output of `inspect --rows`. The rows are loaded as in a
//! restore, but they do not come from a consistent snapshot, and the inspected disk may have lacked some shards.

use std::collections::BTreeMap;

use matrixkv_base::types::KeyRange;
use matrixkv_client::tool::ToolClient;
use matrixkv_env::Platform;
use matrixkv_etcd::{
    Message,
    proto::KeyValue,
    rows::{self, Head, LogRow, RESERVED_RANGE_MARKER_VALUE, RESERVED_RANGE_START, RowKeyBuilder},
};

use super::{
    keyspaces::InUse,
    load::RetryOptions,
    whole_keyspaces::{Contents, Outcome, Restoring},
};
use crate::Pairs;

/// The etcd keyspaces in a file.
#[derive(Default)]
pub struct Rescued {
    /// The name of each keyspace, a head that matches its rows, and those rows.
    keyspaces: Vec<(String, Head, Pairs)>,
    default_owner: Option<String>,
}

impl Rescued {
    /// Moves the rows of the etcd layer out of `pairs`, if their cluster had reserved the range. If they were loaded as
    /// plain keys, they would reserve the range halfway through the load, or be visible to clients.
    pub fn take(pairs: &mut Pairs) -> Rescued {
        let first = pairs.range(rows::keyspaces_range().start..).next();
        let is_reserved =
            pairs.get(RESERVED_RANGE_START).is_some_and(|entry| entry.value == RESERVED_RANGE_MARKER_VALUE)
                || first.is_some_and(|(key, entry)| rows::is_keyspace_row(key, &entry.value));
        if !is_reserved {
            return Rescued::default();
        }
        let (mut rescued, mut by_name) = (Rescued::default(), BTreeMap::<String, Pairs>::new());
        for (key, entry) in pairs.split_off(RESERVED_RANGE_START) {
            if key == rows::default_keyspace_owner_key() {
                rescued.default_owner = String::from_utf8(entry.value).ok().filter(|name| !name.contains('\0'));
            } else if let Some(name) = RowKeyBuilder::keyspace_of(&key) {
                by_name.entry(name.to_owned()).or_default().insert(key, entry);
            }
        }
        for (name, pairs) in by_name {
            let head = fit_head(&RowKeyBuilder::for_keyspace(&name), &pairs);
            if !head.is_open_and_never_written() {
                rescued.keyspaces.push((name, head, pairs));
            }
        }
        rescued
    }

    /// Returns whether the file has no keyspace.
    pub fn is_empty(&self) -> bool {
        self.keyspaces.is_empty()
    }

    /// Runs `first`, and then loads each keyspace that is free in the cluster. The keyspaces are closed while `first`
    /// runs. Otherwise a client would find its keyspace empty, and its first write would make the load refuse that
    /// keyspace.
    pub async fn load_after<T>(
        self,
        env: &Platform,
        nodes: &[String],
        retry: RetryOptions,
        first: impl Future<Output = T>,
    ) -> (T, Vec<Outcome>) {
        if self.is_empty() {
            return (first.await, Vec::new());
        }
        let tool = ToolClient::new(env, nodes, retry.give_up);
        let mut contents = Contents::default();
        let mut rows = BTreeMap::new();
        contents.default_owner = self.default_owner;
        for (name, head, pairs) in self.keyspaces {
            contents.heads.push((name.clone(), Some(head)));
            rows.insert(name, pairs);
        }
        let restoring = Restoring::close(&tool, contents, InUse::Refuse).await;
        (first.await, restoring.fill_from(rows).await)
    }
}

/// Returns a head at the highest revision in `pairs`, whose log is contiguous after its applied revision. Lagging or
/// missing shards may have left a gap in the log. The applied revision then moves past the gap, so the current rows are
/// accepted as they are.
fn fit_head(rows: &RowKeyBuilder, pairs: &Pairs) -> Head {
    let within = |range: KeyRange| pairs.range(range.start..range.end).map(|(_, entry)| &entry.value[..]);
    let stored =
        pairs.get(&rows.head_row_key()[..]).and_then(|row| Head::decode_row(Some(&row.value.clone().into())).ok());
    let stored = stored.unwrap_or_else(Head::empty);
    let current =
        within(KeyRange::of_prefix(&rows.current_value_key(&[]))).filter_map(|row| KeyValue::decode(row).ok());
    let last_row = within(KeyRange { start: rows.log_row_key(0).into(), end: rows.head_row_key().into() }).next_back();
    let logged = last_row.and_then(|row| LogRow::decode(row).ok()).map(|row| row.last);
    let revision = current.map(|kv| kv.mod_revision).chain(logged).fold(stored.revision, i64::max);
    let mut applied = revision;
    while applied > stored.applied
        && let Some(row) = pairs.get(&rows.log_row_key(applied)[..]).and_then(|row| LogRow::decode(&row.value[..]).ok())
        && (1..applied).contains(&row.after)
        && (0..row.parts.len())
            .all(|number| pairs.contains_key(&rows.commit_part_row_key(row.after, row.commits, number)[..]))
    {
        applied = row.after;
    }
    Head { revision, applied, ..stored }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Entry;

    #[test]
    fn the_mark_stands_behind_a_gap_in_the_log_and_a_lost_head_is_made_anew() {
        let rows = RowKeyBuilder::for_keyspace("");
        let row = |key: bytes::Bytes, value: Vec<u8>| (key.to_vec(), Entry::permanent(value));
        let log =
            |after, last| row(rows.log_row_key(last), LogRow { after, last, ..LogRow::default() }.encode_to_vec());
        let head =
            |revision, applied| row(rows.head_row_key(), Head { revision, applied, ..Head::default() }.encode_to_vec());
        let fitted = |pairs: Vec<(Vec<u8>, Entry)>| {
            let head = fit_head(&rows, &Pairs::from_iter(pairs));
            (head.applied, head.revision)
        };
        assert_eq!(fitted(vec![log(1, 3), log(3, 4), log(4, 6), head(6, 3)]), (3, 6));
        assert_eq!(fitted(vec![log(1, 3), log(4, 6), head(6, 3)]), (4, 6));
        assert_eq!(fitted(vec![log(3, 4), log(4, 6), head(4, 3)]), (3, 6));
        assert_eq!(fitted(vec![log(3, 4), log(4, 6)]), (3, 6));
        let kv = KeyValue { create_revision: 9, mod_revision: 9, ..KeyValue::default() };
        assert_eq!(fitted(vec![row(rows.current_value_key(b"k"), kv.encode_to_vec()), log(3, 4)]), (9, 9));
    }
}
