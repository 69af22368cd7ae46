//! A watch through the Rust client, which resumes it automatically.

use std::time::Duration;

use matrixkv::{
    api::watch::{Event, Position},
    client::{self, Client as Program, Keys, Start},
    env::within,
};

use super::watcher::{POLL_INTERVAL, Watch, Watcher};
use crate::cluster::Cluster;

impl Watcher {
    /// Follows the watch until `until`, or until the run is over. The watch then has a position to resume from, unless
    /// the cluster rejected it.
    pub(super) async fn follow_by_program(&mut self, watch: &mut Watch, until: Duration) -> Result<(), String> {
        let (world, asked) = (self.world.clone(), self.world.now());
        let program =
            Program::with_env(self.env.clone(), (0..world.knobs().nodes).map(|node| world.client_address(node)));
        let keys = Keys::range(&watch.subject.range.start, &watch.subject.range.end);
        let start = if watch.subject.lists { Start::List } else { Start::Now };
        let Ok(mut events) = program.watch(keys, start).await else { return Ok(()) };
        (watch.watched.asked, watch.watched.began) = (asked, world.now());
        world.record().count("watches of the Rust client", 1);
        while world.now() < until && self.signals.due.get().is_none() {
            match within(&self.env, POLL_INTERVAL, events.event()).await {
                Some(Ok(event)) => self.record_event(watch, of_api(event))?,
                Some(Err(_)) => break,
                None => {}
            }
        }
        watch.position = Position::from_token(&events.token()).map_err(|why| why.to_string())?;
        Ok(())
    }
}

fn of_api(event: client::Event) -> Event {
    match event {
        client::Event::Put { key, value, version, is_listed, .. } => {
            Event::Put { key, value, version, ttl_ms: None, listed: is_listed }
        }
        client::Event::Delete(key) => Event::Delete { key },
        client::Event::Expire(key) => Event::Expire { key },
        client::Event::DeleteRange(Keys { start, end }) => Event::DeleteRange { start, end },
        client::Event::ReadAgain(Keys { start, end }) => Event::ReadAgain { start, end },
        client::Event::Listed => Event::Listed,
        _ => Event::Position,
    }
}
