//! Determines the wall-clock time from a majority of the nodes, so that one wrong clock cannot expire TTLs early.

use std::time::Duration;

use futures_util::future::join_all;
use matrixkv_base::{
    types::ClusterVersion,
    wire::{Request, Response, StoreInfo},
};
use matrixkv_core::shard::WallClockBounds;
use matrixkv_env::Channel;

use crate::router::Router;

/// Timeout for reading another node's wall clock.
const WALL_CLOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the highest Unix time in milliseconds that the wall clocks of a majority of the stores have reached. Returns
/// `None` if no majority responds, or if the cluster version is too old for this request.
pub async fn majority_wall_time(router: &Router) -> Option<u64> {
    if !router.supports_version(ClusterVersion::RELEASE_0_2_0) {
        return None;
    }
    let mut stores: Vec<StoreInfo> = router.address_book().stores.values().cloned().collect();
    stores.retain(|info| !info.state.is_lost_or_removed());
    let responses = stores.iter().map(async |info| {
        match router.rpc().call(Channel::Client, &info.client_address, Request::WallClock, WALL_CLOCK_TIMEOUT).await {
            Ok(Response::WallClock(store, unix_millis)) if store == info.id => Some(unix_millis),
            _ => None,
        }
    });
    let mut clocks: Vec<u64> = join_all(responses).await.into_iter().flatten().collect();
    WallClockBounds::from_majority(&mut clocks, stores.len()).map(|wall| wall.earliest_unix_millis)
}
