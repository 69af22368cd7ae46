//! Writes adjacent keys of a load as one transaction. Within a shard, the transaction is a single command in a single
//! raft entry, and uses one sequence number of a client session.

use std::collections::BTreeMap;

use matrixkv_base::{
    probe::probe,
    threshold::{Threshold, threshold},
};
use matrixkv_client::{
    Failure,
    api::batch::append_field,
    tool::{Request, ToolClient},
};

use super::layout::Layout;
use crate::{Entry, Pairs};

/// The limits on the keys of a group, and on the bytes of its keys and values. A store applies a group in one step,
/// during which its other clients wait.
const KEYS_MAX: Threshold<usize> = threshold!("load-group-keys", 256);
const BYTES_MAX: usize = 128 << 10;
/// The maximum number of groups in flight. A node does not admit more bytes to one store at a time.
pub(super) const IN_FLIGHT_MAX: usize = 16;

/// Entries of one shard, in ascending key order.
pub(super) struct Group(pub Vec<(Vec<u8>, Entry)>);

impl Group {
    /// Splits `pairs` into groups. The groups of different shards are interleaved, so that all shards work in parallel.
    pub fn all(pairs: Pairs, layout: &Layout) -> Vec<Group> {
        // Order the groups by their index within their shard, and then by shard.
        let mut groups: BTreeMap<(usize, usize), Vec<_>> = BTreeMap::new();
        let mut place = 0;
        let mut shard = None;
        let mut keys = 0;
        let mut bytes = 0;
        for (key, entry) in pairs {
            let own_shard = layout.shard_of(&key);
            let own_bytes = key.len() + entry.value.len();
            if shard.replace(own_shard) != shard {
                (place, keys, bytes) = (0, 0, 0);
            } else if keys >= KEYS_MAX.get() || bytes + own_bytes > BYTES_MAX {
                (place, keys, bytes) = (place + 1, 0, 0);
            }
            (keys, bytes) = (keys + 1, bytes + own_bytes);
            groups.entry((place, own_shard)).or_default().push((key, entry));
        }
        groups.into_values().map(Group).collect()
    }

    /// Writes the group, and returns whether all keys were written. After `Ok(false)` no key was written, and the
    /// caller must write each key separately, so that one rejected key does not fail the others.
    pub async fn write(&self, tool: &ToolClient) -> Result<bool, Failure> {
        if self.0.len() <= 1 {
            return Ok(false);
        }
        let body = self.transaction();
        let request = Request { method: "POST", path: "/txn", headers: &[], body: &body, key: Some(&self.0[0].0) };
        let is_written = tool.write(request).await?.status == 200;
        probe!(Backups, is_written, "a load writes many rows in one command");
        Ok(is_written)
    }

    fn transaction(&self) -> Vec<u8> {
        let mut json = Vec::from(r#"{"then":["#);
        for (place, (key, entry)) in self.0.iter().enumerate() {
            json.extend_from_slice(if place == 0 { br#"{"op":"set""# } else { br#",{"op":"set""# });
            append_field(&mut json, "key", key);
            append_field(&mut json, "value", &entry.value);
            if let Some(ttl) = entry.ttl() {
                append_field(&mut json, "ttl", ttl.as_bytes());
            }
            json.push(b'}');
        }
        json.extend_from_slice(b"]}");
        json
    }
}
