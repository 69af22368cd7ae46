//! Takes the events of `tracing` that a user's program logs as its notes, so production code needs no `Sim` for them.

use tracing::{
    dispatcher::{self, DefaultGuard},
    subscriber::NoSubscriber,
};

use crate::{listener::Listener, record::Transcript, world::World};

/// The crates whose events are no notes.
const OTHER_CRATES: [&str; 2] = ["matrixkv", "madsim"];

/// Listens on this thread while the guard lives. A test that has its own subscriber keeps that one.
///
/// Runs that keep no transcript listen too: formatting an event runs code of the program, and all runs of a seed must
/// be the same.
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
