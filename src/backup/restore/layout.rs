//! Pre-splits the shards of a cluster for a load, as BR does for TiKV. Otherwise all rows would pass through one
//! leader, and would be moved again after their shard splits.
//!
//! Invariant: pre-splitting is only an optimization. The load continues without it if a request fails, or if the user
//! lacks the required role (by construction).

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures_util::future::{BoxFuture, FutureExt, join};
use matrixkv_base::{
    config::{ClusterSettings, Config},
    probe::probe,
    types::is_etcd_head_row_key,
};
use matrixkv_client::{
    api::{
        cluster::{Shards, Stores},
        keys::Border,
        operators::Operators,
        settings::Settings,
    },
    tool::{Request, ToolClient, parse_json_response},
};
use serde::de::DeserializeOwned;

/// The maximum number of shards that a load creates in advance. More data leads to larger shards.
const SHARDS_MAX: u64 = 4096;
/// The depth up to which splits run in parallel. At most 2 to this power run at once.
const PARALLEL_LEVELS: u32 = 3;

/// The interval at which Prophet is polled for replica moves. Prophet needs about as long to learn of a split.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest wait for these moves is a fixed time, plus a time for each new shard.
const SPREAD_TIME: Duration = Duration::from_secs(2);
const SPREAD_TIME_PER_SHARD: Duration = Duration::from_millis(50);

/// The shard boundaries that a tool knows. A stale boundary only costs time.
pub(super) struct Layout {
    /// The boundaries in ascending order.
    boundaries: Vec<Vec<u8>>,
    /// The boundaries that this load has created.
    made: Vec<Vec<u8>>,
}

impl Layout {
    /// Fetches the boundaries. Returns `None` if the request fails, as it does for a user who may not list the shards.
    pub async fn read(tool: &ToolClient) -> Option<Layout> {
        let mut layout = Layout { boundaries: Vec::new(), made: Vec::new() };
        layout.refresh(tool).await.map(|()| layout)
    }

    /// Fetches the boundaries again, because shards split while they are loaded.
    pub async fn refresh(&mut self, tool: &ToolClient) -> Option<()> {
        let shards: Shards = get(tool, "/shards").await?;
        let starts = shards.shards.into_iter().flatten().map(|shard| shard.range.start_key());
        // Include the splits of this load, since Prophet learns of a split with a short delay.
        self.boundaries = starts.chain(self.made.iter().cloned()).collect();
        self.boundaries.sort_unstable();
        self.boundaries.dedup();
        Some(())
    }

    /// Returns an index that is the same for all keys of one shard.
    pub fn shard_of(&self, key: &[u8]) -> usize {
        self.boundaries.partition_point(|boundary| **boundary <= *key)
    }

    /// Splits the shards that the rows would overfill, and waits while Prophet spreads the new shards. `pieces` has the
    /// first key and the size of each run of rows, in ascending order.
    pub async fn prepare(&mut self, tool: &ToolClient, pieces: &[(&[u8], u64)]) {
        let Some(settings) = settings(tool).await else { return };
        let keys = self.split_keys(pieces, settings.shard_capacity);
        self.made = split(tool, &keys, PARALLEL_LEVELS).await;
        if self.made.is_empty() {
            return;
        }
        probe!(Backups, "a load splits shards beforehand");
        let stores = get::<Stores>(tool, "/stores").await.map_or(0, |known| known.stores.len());
        // If every store has a replica, only leaders move, and leader transfers are just as cheap during the load.
        if stores > settings.max_replicas {
            await_moves(tool, SPREAD_TIME + SPREAD_TIME_PER_SHARD * self.made.len() as u32).await;
        }
    }

    /// Returns the start keys of the new shards. A shard is filled to at most three quarters of `capacity`, so that it
    /// does not split again as soon as clients write.
    fn split_keys<'a>(&self, pieces: &[(&'a [u8], u64)], capacity: u64) -> Vec<&'a [u8]> {
        let total: u64 = pieces.iter().map(|(_, bytes)| bytes).sum();
        // Any two adjacent shards together exceed this size, which limits their number to `SHARDS_MAX`.
        let bytes_max = (capacity / 4 * 3).max(2 * total / SHARDS_MAX);
        let mut keys = Vec::new();
        let mut shard = None;
        let mut filled = 0;
        for &(key, bytes) in pieces {
            if shard.replace(self.shard_of(key)) != shard {
                filled = 0;
            } else if filled > 0 && filled + bytes > bytes_max && !is_etcd_head_row_key(key) {
                keys.push(key);
                filled = 0;
            }
            filled += bytes;
        }
        keys
    }
}

/// Splits at `keys`, and returns those at which the split succeeded. The middle key goes first, so that both halves can
/// proceed in parallel for `levels` levels. After a failed split, the keys of both its halves are skipped.
fn split<'a>(tool: &'a ToolClient, keys: &'a [&'a [u8]], levels: u32) -> BoxFuture<'a, Vec<Vec<u8>>> {
    async move {
        let (left, rest) = keys.split_at(keys.len() / 2);
        let Some((key, right)) = rest.split_first() else { return Vec::new() };
        let boundary = Border { key: None, key_base64: Some(BASE64_STANDARD.encode(key)) };
        let body = serde_json::to_vec(&boundary).expect("the types of the API are JSON");
        let request = Request { method: "POST", body: &body, ..Request::get("/presplit") };
        if !tool.try_once(request).await.is_ok_and(|response| response.status == 200) {
            return Vec::new();
        }
        let (left, right) = match levels.checked_sub(1) {
            Some(levels) => join(split(tool, left, levels), split(tool, right, levels)).await,
            None => (split(tool, left, 0).await, split(tool, right, 0).await),
        };
        [left, vec![key.to_vec()], right].concat()
    }
    .boxed()
}

/// Waits until two consecutive polls find no running operator, or until `timeout` has passed.
async fn await_moves(tool: &ToolClient, timeout: Duration) {
    let deadline = tool.env().now() + timeout;
    let mut idle_polls = 0;
    while idle_polls < 2 && tool.env().now() < deadline {
        tool.env().sleep(POLL_INTERVAL).await;
        let Some(operators) = get::<Operators>(tool, "/operators").await else { return };
        idle_polls = if operators.running.is_empty() { idle_polls + 1 } else { 0 };
    }
}

async fn settings(tool: &ToolClient) -> Option<ClusterSettings> {
    let mut settings = Config::default().cluster;
    for setting in get::<Settings>(tool, "/config").await?.settings {
        // A later release may have settings that this one does not know.
        let _ = settings.set(&setting.key, &setting.value);
    }
    Some(settings)
}

async fn get<T: DeserializeOwned>(tool: &ToolClient, path: &str) -> Option<T> {
    parse_json_response(&tool.try_once(Request::get(path)).await.ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shards_that_would_overflow_are_split() {
        let layout = Layout { boundaries: vec![b"".into(), b"e".into()], made: Vec::new() };
        let keys = |sizes: [u64; 7]| {
            let pieces = Vec::from_iter(b"abcdefg".chunks(1).zip(sizes));
            String::from_utf8(layout.split_keys(&pieces, 100).concat()).unwrap()
        };
        assert_eq!(keys([10; 7]), "");
        assert_eq!(keys([30; 7]), "cg");
        assert_eq!(keys([0, 500, 1, 1, 500, 500, 0]), "cfg");
    }
}
