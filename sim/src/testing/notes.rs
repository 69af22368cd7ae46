//! Takes the events of `tracing` that a user's program logs as its notes, so production code needs no `Sim` for them.

use std::fmt::{self, Write as _};

use tracing::{
    Event, Level, Metadata, Subscriber,
    dispatcher::{self, DefaultGuard},
    field::Field,
    span::{Attributes, Id, Record},
    subscriber::NoSubscriber,
};

use crate::{record::Transcript, world::World};

/// The crates whose events are no notes.
const OTHER_CRATES: [&str; 2] = ["matrixkv", "madsim"];

/// Listens on this thread while the guard lives. A test that has its own subscriber keeps that one.
///
/// Runs that keep no transcript listen too: formatting an event runs code of the program, and all runs of a seed must
/// be the same.
pub(super) fn listen(world: &World, transcript: &Transcript) -> Option<DefaultGuard> {
    let notes = Notes { world: world.clone(), transcript: transcript.clone() };
    dispatcher::get_default(|present| present.is::<NoSubscriber>()).then(|| tracing::subscriber::set_default(notes))
}

struct Notes {
    world: World,
    transcript: Transcript,
}

impl Subscriber for Notes {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let name = metadata.target().split("::").next().unwrap_or_default();
        metadata.is_event() && *metadata.level() <= Level::DEBUG && !OTHER_CRATES.contains(&name)
    }

    fn event(&self, event: &Event<'_>) {
        let Some(machine) = self.world.running_machine() else { return };
        let mut text = event.metadata().level().to_string();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            // An error comes from the program's own `Debug`, and only shortens the note.
            let _ = match field.name() {
                "message" => write!(text, " {value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        self.transcript.note(machine, self.world.now(), &text);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
