//! Writes the logs of all nodes of a run to one file, stamped with the simulated time.

use std::{fs::File, io::Write, path::Path};

use tracing::dispatcher::DefaultGuard;

use crate::{listener::Listener, world::World};

/// Writes the server's log output to `path` until the returned guard is dropped. Lines are not buffered, so the file is
/// complete even if the run hangs.
pub(super) fn write(world: &World, path: &Path) -> Option<DefaultGuard> {
    let file = File::create(path).inspect_err(|error| eprintln!("cannot write {}: {error}", path.display())).ok()?;
    let world = world.clone();
    let hear = move |text: &str| {
        // Clients have no host name, so identify them by machine number.
        let machine = madsim::plugin::node();
        let name = world.host_on(machine).unwrap_or_else(|| format!("machine{machine}"));
        let line = format!("{:10.6} {name} {text}\n", world.now().as_secs_f64());
        // Ignore write errors: a full disk on the host must not change the seed's verdict.
        let _ = (&file).write_all(line.as_bytes());
    };
    Some(tracing::subscriber::set_default(Listener { wants: |name| name == "matrixkv", hear }))
}
