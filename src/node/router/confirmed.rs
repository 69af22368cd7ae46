//! Tracks when each local replica last served a linearizable read for the etcd layer. Such a read confirms that the
//! replica has everything committed before the read began, so the layer can then read from it without a round trip.

use std::{collections::BTreeMap, sync::Arc};

use matrixkv_base::{
    mutex::lock,
    probe::probe,
    types::{
        Instant, KeyRange, Order, Peer, ShardId, ShardRoute, StaleRead, StalenessBound, StoreId,
        reserved::{is_reserved_key, keyspaces_range},
    },
    wire::{Op, OpResult, ScanDetail},
};

use super::{AttemptOutcome, RequestOrigin, Router, RouterState, slow::RetryState};
use crate::error::Error;

/// For each shard, the last linearizable etcd read that this node's replica served. Such a read proves that the replica
/// was up to date when it began, which bounds the staleness of later local reads. An entry is removed with its replica.
#[derive(Default)]
pub(super) struct ReadConfirmations(BTreeMap<ShardId, ReadConfirmation>);

/// A linearizable read that a local replica served.
struct ReadConfirmation {
    /// The shard's epoch version when the linearizable read was served. After the version changes, that read no longer
    /// proves that the replica is up to date, because a merge adds keys that it did not cover.
    epoch_version: u64,
    read_started_at: Instant,
    /// When this node last started a linearizable read to prove that the local replica is up to date. Unlike
    /// `read_started_at`, this includes a background read that has not finished yet.
    last_attempt_started_at: Instant,
}

impl ReadConfirmations {
    pub fn forget(&mut self, shard: ShardId) {
        self.0.remove(&shard);
    }

    fn confirmed_at(&self, route: &ShardRoute) -> Option<Instant> {
        self.0
            .get(&route.shard.id)
            .filter(|known| known.epoch_version == route.shard.epoch.version)
            .map(|known| known.read_started_at)
    }
}

impl RouterState {
    fn is_local_leader(&self, route: &ShardRoute) -> bool {
        route.leader.is_some_and(|leader| leader.store == self.local_store_id)
    }
}

impl Router {
    /// Records that the replica on `store` served the linearizable read `op`, which was sent after `read_started_at`.
    /// That replica then has every write committed before that time, which bounds how stale it is. Only reads of the
    /// etcd layer's keys on a local replica are recorded.
    #[inline]
    pub(super) fn record_read_confirmation(
        &self,
        op: &Op,
        route: &ShardRoute,
        store: StoreId,
        read_started_at: Instant,
    ) {
        if !op.allows_follower_read() || !is_reserved_key(op.key()) {
            return;
        }
        let mut state = lock(&self.state);
        if store == state.local_store_id && state.read_confirmations.confirmed_at(route) < Some(read_started_at) {
            state.read_confirmations.0.insert(
                route.shard.id,
                ReadConfirmation {
                    epoch_version: route.shard.epoch.version,
                    read_started_at,
                    last_attempt_started_at: read_started_at,
                },
            );
        }
    }

    /// Sends a get or a scan. If the local replica is recent enough for `staleness_bound`, it serves the read from its
    /// applied state, without a read index. Otherwise the read is linearizable.
    pub async fn send_bounded_stale_read(
        &self,
        origin: RequestOrigin,
        op: Op,
        staleness_bound: StalenessBound,
    ) -> Result<StaleRead<OpResult>, Error> {
        if let Some((route, peer, address, as_of)) = self.local_replica_for_stale_read(&op, staleness_bound) {
            let mut retry_state = RetryState { is_local_read: true, ..RetryState::new(origin, self.env.now()) };
            match self.try_peer(&op, &route, peer, &address, &mut retry_state, self.request_timeout).await {
                AttemptOutcome::Done(rows) => return Ok(StaleRead { rows, as_of: Some(as_of) }),
                AttemptOutcome::HedgeFinishedFirst(outcome) => {
                    return outcome.map(|rows| StaleRead { rows, as_of: None });
                }
                AttemptOutcome::Failed(error) => return Err(error),
                _ => probe!(Etcd, "a replica refuses a local read of the etcd layer"),
            }
        }
        Ok(StaleRead { rows: Box::pin(self.send_with_origin(origin, op)).await?, as_of: None })
    }

    /// Returns this node's voter in the shard of `op`, if that replica is fresh enough to serve a stale read: the last
    /// linearizable read that it served must be recent enough for `staleness_bound`. The result holds the shard's
    /// route, the replica, its address, and the start time of that linearizable read. Starts another linearizable read
    /// in the background when one is due.
    fn local_replica_for_stale_read(
        &self,
        op: &Op,
        staleness_bound: StalenessBound,
    ) -> Option<(Arc<ShardRoute>, Peer, String, Instant)> {
        let now = self.env.now();
        let mut state = lock(&self.state);
        let route = state.route_cache.find_arc_at_or_before(op.key())?.clone();
        let as_of = state
            .read_confirmations
            .confirmed_at(&route)
            .filter(|began| *began > staleness_bound.last_read_required_after)?;
        let peer = self
            .local_voter_for_read(&state, &route, op, now)
            .filter(|own| state.slow_store(now) != Some(own.store))?;
        let refreshed = &mut state.read_confirmations.0.get_mut(&route.shard.id)?.last_attempt_started_at;
        let needs_refresh = *refreshed <= staleness_bound.background_refresh_cutoff_at && *refreshed < now;
        if needs_refresh {
            *refreshed = now;
        }
        drop(state);
        if needs_refresh {
            let router = self.clone();
            let read = Op::Scan {
                range: KeyRange::of_key(op.key()),
                rows_max: 1,
                bytes_max: 1,
                detail: ScanDetail::Keys,
                order: Order::Ascending,
                is_verifiable: false,
            };
            // This linearizable read runs in the background only to confirm that the local replica is up to date.
            // Ignore its failure: the replica then soon counts as too stale, and later reads use a read index again.
            self.env.spawn("confirm a replica", async move { drop(router.send(read).await) });
        }
        let address = lock(&self.address_book).stores.get(&peer.store)?.client_address.clone();
        Some((route, peer, address, as_of))
    }

    /// Returns whether this node leads the shard of `key`, and its replica has served a linearizable read that began at
    /// `time` or later.
    pub fn has_led_since(&self, key: &[u8], time: Instant) -> bool {
        let is_leader = self.guess_leader(key, 0) == Some(self.own_store_id());
        let state = lock(&self.state);
        is_leader
            && state.route_cache.find(key).and_then(|route| state.read_confirmations.confirmed_at(route)) >= Some(time)
    }

    /// Returns a fingerprint of the etcd layer's shards that this node leads. The value changes with the term of any of
    /// them.
    pub fn etcd_leadership_fingerprint(&self) -> u64 {
        let keyspaces = keyspaces_range();
        let state = lock(&self.state);
        let led = state
            .local_routes
            .values()
            .filter(|route| state.is_local_leader(route) && route.shard.range.overlaps(&keyspaces));
        led.map(|route| route.shard.id.0.wrapping_mul(route.term)).fold(0, u64::wrapping_add)
    }
}
