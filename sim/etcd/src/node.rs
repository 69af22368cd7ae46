//! A node as the etcd layer sees it: test doubles for [`Host`] and [`Storage`].

use std::{future::pending, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use madsim::time::sleep;
use matrixkv_base::{
    types::{Instant, KeyRange},
    wire::{Edit, Program, ProgramResult, ScanDetail},
};
use matrixkv_etcd::{
    DiskSpacePolicy, Error, ErrorCause, Host, MemoryPoolKind, Permit, ResultFuture, RowPage, Scan, ScanQueueChoice,
    StaleRead, StalenessBound, Storage,
};

use crate::world::{Access, Kind, World};

#[derive(Clone)]
pub(crate) struct Node {
    pub world: Arc<World>,
    /// The node's index. Its id is `place + 1`.
    pub place: usize,
}

struct Memory {
    node: Node,
    pool: usize,
    bytes: usize,
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.node.world.state().nodes[self.node.place].memory[self.pool] -= self.bytes;
    }
}

impl Host for Node {
    fn now(&self) -> Instant {
        Instant::default() + self.world.now().saturating_sub(self.world.state().nodes[self.place].clock_lag)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        sleep(duration).boxed()
    }

    fn spawn(&self, _: &'static str, task: BoxFuture<'static, ()>) {
        madsim::task::spawn(task);
    }

    fn yield_now(&self) -> BoxFuture<'_, ()> {
        madsim::task::yield_now().boxed()
    }

    fn random(&self) -> u64 {
        self.world.state().rng.nonzero_id()
    }

    fn stopped(&self) -> BoxFuture<'_, ()> {
        pending().boxed()
    }

    fn is_isolated(&self) -> bool {
        false
    }

    fn is_quorum_stalled(&self, _: &[u8], period: Duration) -> bool {
        let state = self.world.state();
        let is_recent = state.stalled_until.is_some_and(|end| self.world.now() < end + period);
        is_recent && !state.nodes[self.place].is_isolated
    }

    fn is_stopping(&self) -> bool {
        false
    }

    fn check_readiness(&self) -> ResultFuture<'_, ()> {
        async { Ok(()) }.boxed()
    }

    fn reserve_memory(&self, pool: MemoryPoolKind, bytes: usize) -> Option<Permit<'static>> {
        let size = self.world.config.limits.request_bodies_bytes_max();
        let spare = if matches!(pool, MemoryPoolKind::RangeReads) { size / 4 } else { 0 };
        let pool = match pool {
            MemoryPoolKind::Requests => 0,
            MemoryPoolKind::Responses | MemoryPoolKind::RangeReads => 1,
            MemoryPoolKind::Events => 2,
        };
        let bytes = bytes.min(size);
        let node = &mut self.world.state().nodes[self.place];
        if node.memory[pool] > 0 && node.memory[pool] + bytes + spare > size {
            return None;
        }
        node.memory[pool] += bytes;
        Some(Box::new(Memory { node: self.clone(), pool, bytes }))
    }

    fn record_watch_metrics(&self, _: i64, _: u64) {}

    fn require_node_registered(&self) -> Result<(), Error> {
        Ok(())
    }

    fn restore_generation(&self) -> u64 {
        self.world.state().restored
    }

    fn quorum_loss_recovery_count(&self, _: &[u8]) -> Option<u64> {
        Some(self.world.state().recoveries)
    }

    fn is_etcd_key_range_reserved(&self) -> ResultFuture<'_, bool> {
        async { Ok(true) }.boxed()
    }

    fn reserve_etcd_key_range(&self) -> ResultFuture<'_, ()> {
        async { Ok(()) }.boxed()
    }

    fn nodes_with_full_disk(&self) -> Vec<u64> {
        Vec::new()
    }

    fn cluster_and_node_id(&self) -> (u64, u64) {
        (1, self.place as u64 + 1)
    }

    fn nodes(&self) -> Vec<matrixkv_etcd::Node> {
        let node = |id| matrixkv_etcd::Node {
            id,
            name: format!("node{id}"),
            peer_url: String::new(),
            client_url: Some(format!("http://node{id}")),
            auto_compaction_retention: None,
        };
        (1..=self.world.state().nodes.len() as u64).map(node).collect()
    }

    fn leader_of(&self, _: &[u8], failures: usize) -> Option<u64> {
        let nodes = &self.world.state().nodes;
        let guess = if failures.is_multiple_of(2) { nodes[self.place].leader } else { failures / 2 % nodes.len() };
        Some(guess as u64 + 1)
    }

    fn has_led_since(&self, _: &[u8], _: Instant) -> bool {
        self.world.state().leader == self.place
    }

    fn local_leadership_version(&self) -> u64 {
        let state = self.world.state();
        if state.nodes[self.place].leader == self.place { state.term } else { 0 }
    }

    fn add_round_trip_margin(&self, usual: Duration) -> Duration {
        usual + self.world.setup.round_trip
    }

    fn call_node(&self, node: u64, message: Bytes, timeout: Duration) -> ResultFuture<'_, Bytes> {
        let world = self.world.clone();
        let response = async move {
            let (process, is_isolated) = {
                let callee = &world.state().nodes[node as usize - 1];
                (callee.process.clone(), callee.is_isolated)
            };
            if is_isolated {
                sleep(timeout).await;
                return Err(Error::UNKNOWN);
            }
            let (process, layer) = process.ok_or_else(|| Error::unavailable("the node cannot be reached"))?;
            process.spawn(async move { layer.handle_call(message).await }).await.map_err(|_| Error::UNKNOWN)
        };
        self.world.carry(Access { node: self.place, kind: Kind::Call, keys: Vec::new() }, timeout, response).boxed()
    }
}

impl Node {
    /// Reads the first page of `scan`, within one shard, and brings this node's replica of that shard up to date.
    async fn page(&self, scan: Scan) -> Result<RowPage, Error> {
        let access = Access { node: self.place, kind: Kind::Read, keys: vec![scan.range.start.clone().into()] };
        let began = self.now();
        let world = self.world.clone();
        let read = async move {
            let rows = &world.state().rows;
            Ok((rows.page(&scan, rows.now()), rows.shard_of(&scan.range.start), rows.now()))
        };
        let (page, shard, moment) = self.world.carry(access, self.world.config.limits.request_deadline, read).await?;
        let replicas = &mut self.world.state().nodes[self.place].replicas;
        let replica = replicas.entry((shard.start, shard.end)).or_default();
        replica.confirmed = replica.confirmed.max(began);
        replica.moment = replica.moment.max(moment);
        Ok(page)
    }

    /// Reads a page from this node's replica, or returns `None` if that is not recent enough. The replica usually lags
    /// as far as `recency` allows.
    fn local_page(&self, scan: &Scan, recency: StalenessBound) -> Option<StaleRead<RowPage>> {
        let state = &mut *self.world.state();
        let shard = state.rows.shard_of(&scan.range.start);
        let replica = state.nodes[self.place].replicas.get_mut(&(shard.start, shard.end));
        let replica = replica.filter(|replica| replica.confirmed > recency.last_read_required_after)?;
        if state.rng.chance(0.2) {
            replica.moment = state.rng.between(replica.moment, state.rows.now());
        }
        if replica.confirmed <= recency.background_refresh_cutoff_at {
            let (node, refresh) = (self.clone(), Scan { rows_max: 1, ..scan.clone() });
            madsim::task::spawn(async move { node.page(refresh).await });
        }
        Some(StaleRead { rows: state.rows.page(scan, replica.moment), as_of: Some(replica.confirmed) })
    }

    /// Scans across shards until the range or a limit of the scan is exhausted.
    async fn pages(&self, mut rest: Scan, recency: Option<StalenessBound>) -> Result<StaleRead<RowPage>, Error> {
        let mut rows = Vec::new();
        let mut as_of = None;
        loop {
            let page = match recency.and_then(|recency| self.local_page(&rest, recency)) {
                Some(page) => page,
                None => StaleRead { rows: self.page(rest.clone()).await?, as_of: None },
            };
            as_of = as_of.into_iter().chain(page.as_of).min();
            let (more, next) = page.rows;
            rest.rows_max -= more.len();
            rest.bytes_max = rest.bytes_max.saturating_sub(bytes_of(&more));
            rows.extend(more);
            match next {
                Some(next) if rest.rows_max > 0 && rest.bytes_max > 0 => rest.range.start = next.into(),
                next => return Ok(StaleRead { rows: (rows, next), as_of }),
            }
        }
    }
}

/// Returns a scan of all rows in `range`.
fn whole(range: KeyRange) -> Scan {
    let (rows_max, bytes_max) = (usize::MAX, usize::MAX);
    Scan { range, detail: ScanDetail::Values, rows_max, bytes_max, queue: ScanQueueChoice::Background }
}

impl Storage for Node {
    fn get(&self, key: Bytes) -> ResultFuture<'_, Option<Bytes>> {
        async move { Ok(self.scan(whole(KeyRange::of_key(&key))).await?.0.pop().map(|(_, value)| value)) }.boxed()
    }

    fn scan(&self, scan: Scan) -> ResultFuture<'_, RowPage> {
        async move { Ok(self.pages(scan, None).await?.rows) }.boxed()
    }

    fn get_stale(&self, key: Bytes, recency: StalenessBound) -> ResultFuture<'_, StaleRead<Option<Bytes>>> {
        async move {
            let StaleRead { rows: (mut rows, _), as_of } =
                self.scan_stale(whole(KeyRange::of_key(&key)), recency).await?;
            Ok(StaleRead { rows: rows.pop().map(|(_, value)| value), as_of })
        }
        .boxed()
    }

    fn scan_stale(&self, scan: Scan, recency: StalenessBound) -> ResultFuture<'_, StaleRead<RowPage>> {
        self.pages(scan, Some(recency)).boxed()
    }

    fn size(&self, range: KeyRange) -> ResultFuture<'_, u64> {
        async move { Ok(bytes_of(&self.scan(whole(range)).await?.0) as u64) }.boxed()
    }

    fn count(&self, range: KeyRange) -> ResultFuture<'_, u64> {
        async move { Ok(self.scan(whole(range)).await?.0.len() as u64) }.boxed()
    }

    fn transact(&self, program: Program, space: DiskSpacePolicy) -> ResultFuture<'_, ProgramResult> {
        let keys = program.keys().into_iter().filter(|(_, key_use)| key_use.may_write).map(|(key, _)| key).collect();
        let access = Access { node: self.place, kind: Kind::Write, keys };
        let deadline = self.world.config.limits.request_deadline;
        self.world.carry(access, deadline, execute(self.world.clone(), program, space)).boxed()
    }

    fn group_by_shard(&self, rows: &[(Bytes, Edit)]) -> Vec<Range<usize>> {
        let stored = &self.world.state().rows;
        let mut end = 0;
        let places = rows.chunk_by(|(a, _), (b, _)| stored.shard_of(a) == stored.shard_of(b)).map(|same| {
            end += same.len();
            end - same.len()..end
        });
        places.collect()
    }
}

fn bytes_of(rows: &[(Bytes, Bytes)]) -> usize {
    rows.iter().map(|(key, value)| key.len() + value.len()).sum()
}

/// Executes a transaction. As in a real cluster, keys outside its first shard stay locked for three round trips.
async fn execute(world: Arc<World>, program: Program, space: DiskSpacePolicy) -> Result<ProgramResult, Error> {
    let round_trip = world.setup.round_trip;
    let keys = Vec::from_iter(program.keys().into_iter().map(|(key, _)| key));
    while keys.iter().any(|key| world.state().locks.contains(key)) {
        sleep(round_trip / 4).await;
    }
    let first_shard = world.state().rows.shard_of(&keys[0]);
    let locked = Vec::from_iter(keys.into_iter().filter(|key| !first_shard.contains(key)));
    if !locked.is_empty() {
        world.state().locks.extend(locked.clone());
        sleep(3 * round_trip).await;
    }
    let state = &mut *world.state();
    state.locks.retain(|key| !locked.contains(key));
    if state.is_disk_full && space == DiskSpacePolicy::MayNotUseReserve && !program.only_deletes_keys() {
        return Err(ErrorCause::NoSpace.into());
    }
    let (ran, changed) = state.rows.run(&program);
    state.oracle.see(&changed, &state.rows, world.now());
    Ok(ran)
}
