//! Prepares the shards of a cluster for a load, as BR does for TiKV. Otherwise all rows would pass one leader, and
//! each would be moved again after the splits that its shard needs.
//!
//! Invariant: all of this only saves time. A load goes on without it if a request fails, or its user lacks the role
//! (by construction).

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

/// Shards that a load creates beforehand. They get longer ranges if the data need more.
const SHARDS_MAX: u64 = 4096;
/// The splits of one load that may run at once are two to this power.
const PARALLEL_LEVELS: u32 = 3;

/// The interval at which Prophet is asked whether it still moves replicas. It needs about as long to hear of a split.
const LOOK_PAUSE: Duration = Duration::from_millis(250);
/// The longest wait for these moves: a fixed time, and some for each new shard.
const SPREAD_TIME: Duration = Duration::from_secs(2);
const SPREAD_TIME_PER_SHARD: Duration = Duration::from_millis(50);

/// The boundaries between the shards of a cluster, as far as a tool knows them. A wrong one costs only time.
pub(super) struct Layout {
    /// Ascending.
    boundaries: Vec<Vec<u8>>,
    /// The boundaries that this load has made.
    made: Vec<Vec<u8>>,
}

impl Layout {
    /// `None` if the user may not see the shards.
    pub async fn read(tool: &ToolClient) -> Option<Layout> {
        let mut layout = Layout { boundaries: Vec::new(), made: Vec::new() };
        layout.refresh(tool).await.map(|()| layout)
    }

    /// Asks for the boundaries again, since shards split while they are loaded.
    pub async fn refresh(&mut self, tool: &ToolClient) -> Option<()> {
        let shards: Shards = ask(tool, "/shards").await?;
        let starts = shards.shards.into_iter().flatten().map(|shard| shard.range.start_key());
        // Prophet hears of a split a little late.
        self.boundaries = starts.chain(self.made.iter().cloned()).collect();
        self.boundaries.sort_unstable();
        self.boundaries.dedup();
        Some(())
    }

    /// A number that the keys of one shard share.
    pub fn shard_of(&self, key: &[u8]) -> usize {
        self.boundaries.partition_point(|boundary| **boundary <= *key)
    }

    /// Splits the shards that these rows would overfill, and waits while Prophet spreads the parts. `pieces` has the
    /// first key and the bytes of each run of rows, ascending.
    pub async fn prepare(&mut self, tool: &ToolClient, pieces: &[(&[u8], u64)]) {
        let Some(settings) = settings(tool).await else { return };
        let keys = self.split_keys(pieces, settings.shard_capacity);
        self.made = split(tool, &keys, PARALLEL_LEVELS).await;
        if self.made.is_empty() {
            return;
        }
        probe!(Backups, "a load splits shards beforehand");
        let stores = ask::<Stores>(tool, "/stores").await.map_or(0, |known| known.stores.len());
        // With a replica on each store only leaderships move, and that is as cheap during the load.
        if stores > settings.max_replicas {
            await_moves(tool, SPREAD_TIME + SPREAD_TIME_PER_SHARD * self.made.len() as u32).await;
        }
    }

    /// The first keys of new shards. A shard gets up to three quarters of its `capacity`, so that it does not split
    /// again at the first writes of clients.
    fn split_keys<'a>(&self, pieces: &[(&'a [u8], u64)], capacity: u64) -> Vec<&'a [u8]> {
        let total: u64 = pieces.iter().map(|(_, bytes)| bytes).sum();
        // Two neighbours together have more than this, so there are no more than `SHARDS_MAX`.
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

/// Splits at the middle key first, so that both halves can go on at once for some `levels`. Gives the keys at which it
/// has split, and makes no further request in a half after a failure.
fn split<'a>(tool: &'a ToolClient, keys: &'a [&'a [u8]], levels: u32) -> BoxFuture<'a, Vec<Vec<u8>>> {
    async move {
        let (left, rest) = keys.split_at(keys.len() / 2);
        let Some((key, right)) = rest.split_first() else { return Vec::new() };
        let boundary = Border { key: None, key_base64: Some(BASE64_STANDARD.encode(key)) };
        let body = serde_json::to_vec(&boundary).expect("the types of the API are JSON");
        let request = Request { method: "POST", body: &body, ..Request::get("/presplit") };
        if !tool.try_once(request).await.is_ok_and(|answer| answer.status == 200) {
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

/// Waits until two looks in a row find no operator, or for `timeout`.
async fn await_moves(tool: &ToolClient, timeout: Duration) {
    let deadline = tool.env().now() + timeout;
    let mut calm_looks = 0;
    while calm_looks < 2 && tool.env().now() < deadline {
        tool.env().sleep(LOOK_PAUSE).await;
        let Some(operators) = ask::<Operators>(tool, "/operators").await else { return };
        calm_looks = if operators.running.is_empty() { calm_looks + 1 } else { 0 };
    }
}

async fn settings(tool: &ToolClient) -> Option<ClusterSettings> {
    let mut settings = Config::default().cluster;
    for setting in ask::<Settings>(tool, "/config").await?.settings {
        // A later release may have settings that this one does not know.
        let _ = settings.set(&setting.key, &setting.value);
    }
    Some(settings)
}

async fn ask<T: DeserializeOwned>(tool: &ToolClient, path: &str) -> Option<T> {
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
