//! The logs of all nodes of a run in one file, with the simulated time.

use std::{fs::File, io::Write, path::Path};

use tracing::dispatcher::DefaultGuard;

use crate::{listener::Listener, world::World};

/// Writes what the server's code logs to `path`, while the guard lives. No line is buffered, so the file is complete
/// also where the run gets stuck.
pub(super) fn write(world: &World, path: &Path) -> Option<DefaultGuard> {
    let file = File::create(path).inspect_err(|error| eprintln!("cannot write {}: {error}", path.display())).ok()?;
    let world = world.clone();
    let hear = move |text: &str| {
        // Clients have only the number of their machine.
        let machine = madsim::plugin::node();
        let name = world.host_on(machine).unwrap_or_else(|| format!("machine{machine}"));
        let line = format!("{:10.6} {name} {text}\n", world.now().as_secs_f64());
        // The verdict is about the seed, so a full disk only shortens the log.
        let _ = (&file).write_all(line.as_bytes());
    };
    Some(tracing::subscriber::set_default(Listener { wants: |name| name == "matrixkv", hear }))
}
