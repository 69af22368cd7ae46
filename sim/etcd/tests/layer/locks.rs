//! A caller of `Lock` that gives up leaves no key, unless it may have been told that it holds the lock.

use crate::support::*;

const HOLDER: i64 = 1;

async fn lock(client: &Client, lease: i64) -> Result<LockResponse, Status> {
    client.call("v3lockpb.Lock/Lock", &LockRequest { name: "lock".into(), lease, ..LockRequest::default() }).await
}

async fn hold(cluster: &Cluster, leases: i64) {
    for id in 1..=leases {
        cluster.client(0).grant(id, 600).await.unwrap();
    }
    lock(&cluster.client(0), HOLDER).await.unwrap();
}

async fn unlock(cluster: &Cluster) {
    assert_eq!(cluster.client(0).delete("lock/1").await, Ok(1));
}

async fn candidates(cluster: &Cluster) -> Vec<i64> {
    cluster.client(0).range(prefix("lock/")).await.unwrap().kvs.into_iter().map(|kv| kv.lease).collect()
}

/// Waits for the lock, and asserts that the call times out after `time`.
async fn wait_in_vain(cluster: &Cluster, node: usize, lease: i64, time: Duration) {
    timeout(time, lock(&cluster.client(node), lease)).await.unwrap_err();
}

#[test]
fn waiters_that_leave_as_the_lock_is_released_leave_no_key() {
    run(async |cluster| {
        hold(cluster, 9).await;
        join_all((2..=9).map(|lease| wait_in_vain(cluster, 1, lease, secs(2)))).await;
        unlock(cluster).await;
        sleep(secs(5)).await;
        assert_eq!(candidates(cluster).await, [0; 0]);
    });
}

#[test]
fn a_waiter_that_leaves_during_an_outage_leaves_no_key_also_after_a_second_call() {
    for has_first_call in [false, true] {
        run(async |cluster| {
            hold(cluster, 2).await;
            if has_first_call {
                cluster.client(0).put("lock/2", "", 2).await.unwrap();
            }
            let isolate = async {
                sleep(secs(1)).await;
                cluster.isolate(1, true);
            };
            join(wait_in_vain(cluster, 1, 2, secs(2)), isolate).await;
            unlock(cluster).await;
            sleep(secs(20)).await;
            cluster.isolate(1, false);
            sleep(secs(20)).await;
            assert_eq!(candidates(cluster).await, [0; 0]);
        });
    }
}

#[test]
fn a_holder_that_repeats_its_call_and_gives_up_keeps_its_lock() {
    for time_limit in (5..80).step_by(10) {
        run(async |cluster| {
            hold(cluster, 1).await;
            let _ = timeout(millis(time_limit), lock(&cluster.client(1), HOLDER)).await;
            sleep(secs(5)).await;
            assert_eq!(candidates(cluster).await, [HOLDER]);
        });
    }
}

#[test]
fn a_second_call_that_gives_up_does_not_take_the_lock_from_the_first() {
    run(async |cluster| {
        hold(cluster, 2).await;
        let second = async {
            sleep(secs(1)).await;
            let isolate = async {
                sleep(secs(1)).await;
                cluster.isolate(1, true);
            };
            join(wait_in_vain(cluster, 1, 2, secs(2)), isolate).await;
            unlock(cluster).await;
        };
        join(lock(&cluster.client(2), 2), second).await.0.unwrap();
        cluster.isolate(1, false);
        sleep(secs(20)).await;
        assert_eq!(candidates(cluster).await, [2]);
    });
}
