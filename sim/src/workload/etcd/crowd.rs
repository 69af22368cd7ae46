//! A crowd of watchers that stop reading while large values are written. Their node runs out of memory for events, and
//! must still serve the other watchers. When the crowd resumes reading, it must not have missed an event.

use std::time::Duration;

use futures_util::future::join_all;
use matrixkv::etcd_layer::proto::{DeleteRangeRequest, PutRequest, RequestOp, WatchCreateRequest};

use super::{caller::Caller, watcher::Stalled};
use crate::knobs::millis;

/// The number of stalled streams. Each holds up to three responses, and a node with `short-queues` has 16 MB in total.
const STREAMS: usize = 16;
const VALUE_BYTES: usize = 600 << 10;
/// Together their values exceed the size of a request, so the events of their deletion arrive in fragments.
const KEYS: [&str; 3] = ["large/1", "large/2", "large/3"];
const RANGE: (&str, &str) = ("large/", "large0");

/// A node that is short of memory closes a connection whose responses stay unread for three seconds. Some stalls are
/// longer than that.
const STALL_MAX: Duration = Duration::from_secs(4);

pub async fn stall(caller: Caller, heal_at: Duration) {
    let mut caller = caller.narrow().with_long_timeout();
    caller.world.sleep_until(caller.rng.duration(heal_at / 4, heal_at / 2)).await;
    let mut crowd = Vec::new();
    while crowd.is_empty() && caller.world.now() < heal_at {
        caller.think(millis(200)).await;
        if caller.connect().await.is_ok() {
            crowd.extend(join_all((0..STREAMS).map(|number| watch(&caller, number))).await.into_iter().flatten());
        }
    }
    write_and_delete(&mut caller, heal_at).await;
    caller.world.sleep_until(caller.world.now() + caller.rng.duration(Duration::ZERO, STALL_MAX)).await;
    join_all(crowd.into_iter().map(Stalled::resume)).await;
}

async fn watch(caller: &Caller, number: usize) -> Option<Stalled> {
    let request = WatchCreateRequest {
        key: RANGE.0.into(),
        range_end: RANGE.1.into(),
        start_revision: caller.history.lock().newest.max(1) + 1,
        prev_kv: true,
        fragment: number % 2 == 1,
        ..WatchCreateRequest::default()
    };
    Stalled::open(caller.on_same_connection(format!("crowd member {number}")), request).await
}

/// Writes the large values, and deletes them again. `caller` records each outcome in the history.
async fn write_and_delete(caller: &mut Caller, heal_at: Duration) {
    for (number, key) in KEYS.into_iter().enumerate() {
        let put =
            PutRequest { key: key.into(), value: vec![number as u8; VALUE_BYTES].into(), ..PutRequest::default() };
        let _ = caller.op(RequestOp { request_put: Some(put), ..RequestOp::default() }).await;
    }
    let delete = DeleteRangeRequest { key: RANGE.0.into(), range_end: RANGE.1.into(), prev_kv: false };
    let delete = RequestOp { request_delete_range: Some(delete), ..RequestOp::default() };
    // Retry the deletion, or every later read of all keys would return the large values.
    while caller.op(delete.clone()).await.is_err() && caller.world.now() < heal_at {
        caller.think(millis(200)).await;
    }
}
