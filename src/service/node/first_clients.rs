//! The first clients of a single node wait in the backlog of its ports, instead of being refused while it starts. They
//! have no other node to ask, and stock clients do not retry.

use std::{sync::Arc, time::Duration};

use super::{Stop, context::Context};
use crate::env::Env;

/// After this time a node that is not ready accepts its clients, so that they hear the reason.
const WAIT_MAX: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(10);

/// Resolves when the node is to accept connections: at once, unless it is alone and listens for no old cluster.
pub(super) async fn wait<E: Env>(context: Arc<Context<E>>, stop: Stop) {
    let Context { env, config, router, .. } = &*context;
    if !config.is_alone() || !config.prophet.founding_wait.is_zero() {
        return;
    }
    let until = env.now() + WAIT_MAX;
    while router.ready().is_err() && env.now() < until && !stop.is_raised() {
        env.sleep(POLL).await;
    }
}
