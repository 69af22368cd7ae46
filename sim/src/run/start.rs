//! Starts the nodes at the beginning of a simulated run.

use madsim::task::spawn;

use crate::world::World;

/// Schedules each node to start at the time that the knobs give for it.
pub fn start_nodes(world: &World) {
    for (node, at) in world.knobs().starts.iter().copied().enumerate() {
        let world = world.clone();
        spawn(async move {
            world.sleep_until(at).await;
            world.start(node);
        });
    }
}
