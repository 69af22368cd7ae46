//! The start of the nodes, with which each simulated run begins.

use madsim::task::spawn;

use crate::world::World;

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
