//! Watchers that stop reading while large values are written. Their node runs out of memory for events, and must still
//! serve the other watchers.

use std::time::Duration;

use matrixkv::etcd_layer::proto::{
    DeleteRangeRequest, PutRequest, RequestOp, WatchCreateRequest, WatchRequest, WatchResponse,
};

use super::caller::Caller;
use crate::knobs::millis;

/// Each holds up to three responses, and a node with `short-queues` has 16 MB for all.
const STREAMS: usize = 16;
const VALUE_BYTES: usize = 600 << 10;
/// Together they exceed a request, so their deletion comes in fragments.
const KEYS: [&str; 3] = ["large/1", "large/2", "large/3"];

pub async fn stall(caller: Caller, heal_at: Duration) {
    let mut caller = caller.narrow().patient();
    caller.world.sleep_until(caller.rng.duration(heal_at / 4, heal_at / 2)).await;
    let (key, range_end) = ("large/".into(), "large0".into());
    let create = WatchCreateRequest { key, range_end, prev_kv: true, ..WatchCreateRequest::default() };
    let request = WatchRequest { create_request: Some(create.clone()), ..WatchRequest::default() };
    let mut streams = Vec::new();
    if let Ok(connection) = caller.connect().await {
        for _ in 0..STREAMS {
            streams.push(caller.stream_on::<WatchResponse>(&connection, "Watch/Watch", &request).await);
        }
    }
    for (number, key) in KEYS.into_iter().enumerate() {
        let put =
            PutRequest { key: key.into(), value: vec![number as u8; VALUE_BYTES].into(), ..PutRequest::default() };
        let _ = caller.op(RequestOp { request_put: Some(put), ..RequestOp::default() }).await;
    }
    let delete = DeleteRangeRequest { key: create.key, range_end: create.range_end, prev_kv: false };
    let delete = RequestOp { request_delete_range: Some(delete), ..RequestOp::default() };
    // Each list of all keys would have them.
    while caller.op(delete.clone()).await.is_err() && caller.world.now() < heal_at {
        caller.think(millis(200)).await;
    }
    caller.world.sleep_until(heal_at.min(caller.world.now() + Duration::from_secs(6))).await;
}
