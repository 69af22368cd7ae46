//! Polls a cluster until a condition holds or a deadline passes.

use std::time::Duration;

use super::Cluster;

/// Repeats `attempt` with a pause of `interval` until it succeeds. An error at or after `deadline` is final.
pub async fn retry<T, E, F: Future<Output = Result<T, E>>>(
    cluster: &impl Cluster,
    deadline: Duration,
    interval: Duration,
    attempt: impl Fn() -> F,
) -> Result<T, E> {
    loop {
        match attempt().await {
            Err(_) if cluster.now() < deadline => {}
            result => return result,
        }
        cluster.sleep(interval).await;
    }
}

/// Tests `condition` at each `interval` until `deadline`, and returns whether it has become true.
pub async fn wait_until(
    cluster: &impl Cluster,
    deadline: Duration,
    interval: Duration,
    condition: impl Fn() -> bool,
) -> bool {
    retry(cluster, deadline, interval, || async { condition().ok_or(()) }).await.is_ok()
}
