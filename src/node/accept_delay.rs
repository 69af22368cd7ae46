//! Delays accepting connections while a standalone node starts, so that its first clients wait in the listen backlog
//! instead of being rejected. They have no other node to try, and stock clients do not retry.

use std::{sync::Arc, time::Duration};

use super::{StopSignal, context::Context};

/// The time after which a node accepts clients even though it is not ready, so that they get an error with the reason.
const READINESS_WAIT_MAX: Duration = Duration::from_secs(5);
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Resolves when the node should start accepting connections. A standalone node with a `founding-wait` of zero first
/// waits a limited time to become ready, so that early clients queue in the listen backlog instead of being rejected.
/// Other nodes do not wait.
pub(super) async fn wait_until_accepting(context: Arc<Context>, stop: StopSignal) {
    let Context { env, config, router, .. } = &*context;
    if !config.is_standalone() || !config.prophet.founding_wait.is_zero() {
        return;
    }
    let until = env.now() + READINESS_WAIT_MAX;
    while !router.is_ready() && env.now() < until && !stop.is_raised() {
        env.sleep(READINESS_POLL_INTERVAL).await;
    }
}
