//! Records the `tracing` events of a user's program as notes, so that production code can add notes without a `Sim`.

use tracing::{
    dispatcher::{self, DefaultGuard},
    subscriber::NoSubscriber,
};

use crate::{listener::Listener, record::Transcript, world::World};

/// The crates whose events are not recorded.
const OTHER_CRATES: [&str; 2] = ["matrixkv", "madsim"];

/// Records events on this thread until the guard is dropped. Does nothing if the test has installed its own subscriber.
///
/// Runs without a transcript subscribe too, because formatting an event executes the program's code, and all runs of a
/// seed must be identical.
pub(super) fn listen(world: &World, transcript: &Transcript) -> Option<DefaultGuard> {
    let (world, transcript) = (world.clone(), transcript.clone());
    let hear = move |text: &str| {
        if let Some(machine) = world.running_machine() {
            transcript.note(machine, world.now(), text);
        }
    };
    let notes = Listener { wants: |name| !OTHER_CRATES.contains(&name), hear };
    dispatcher::get_default(|present| present.is::<NoSubscriber>()).then(|| tracing::subscriber::set_default(notes))
}
