//! The beginning and the end that each course of a simulated run has.

use std::time::Duration;

use madsim::task::spawn;

use crate::world::World;

/// How the run ended.
#[derive(Clone, Copy, Debug)]
pub struct End {
    /// When.
    pub simulated: Duration,
}

/// Starts each node at its time.
pub fn start_nodes(world: &World) {
    for (node, at) in world.knobs().starts.iter().copied().enumerate() {
        let world = world.clone();
        spawn(async move {
            world.sleep_until(at).await;
            world.start(node);
        });
    }
}
