//! Lets only one `ctl backup --follow` write to a series. Each command holds a numbered file, and the live one with
//! the lowest number leads. Two commands may both lead for a short time, as after a pause of the first. Their chains
//! of points then fork, and both chains are valid.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use matrixkv_base::types::Instant;

use crate::{
    Context, Result,
    storage::{Heartbeat, Hold},
};

/// The directory of the numbered files, next to the backups of the series.
const FOLLOWING_DIR: &str = "following";

/// No point is made until the file of a dead leader is stale, so these times are as short as the budget of two
/// requests for each point allows.
const HEARTBEAT: Heartbeat = Heartbeat { interval: Duration::from_secs(9), stale_after: Duration::from_secs(16) };

/// The place of this process in the queue of the commands that follow into a series.
pub(super) struct Candidate {
    context: Context,
    dir: PathBuf,
    name: String,
    hold: Hold,
    /// The last heartbeat that was seen of each earlier candidate.
    heartbeats: BTreeMap<String, SeenHeartbeat>,
}

#[derive(Clone, Copy)]
struct SeenHeartbeat {
    /// The time of the write, by the clock of the storage.
    modified: Duration,
    /// When this process first saw the write, and how old it was at least by then.
    seen_at: Instant,
    age_then: Duration,
}

fn number_in(name: &str) -> Option<u64> {
    name.split_once('-')?.0.parse().ok()
}

impl Candidate {
    /// Joins the end of the queue.
    pub fn join(context: &Context, root: &Path) -> Result<Candidate> {
        let dir = root.join(FOLLOWING_DIR);
        let names = context.repository.names_if_exists(&dir)?;
        let last = names.iter().filter_map(|name| number_in(name)).max().unwrap_or_default();
        let name = format!("{:09}-{:016x}", last.saturating_add(1), context.env.rng().nonzero_id());
        let hold = Hold::new(&context.env, &context.repository, dir.join(&name), HEARTBEAT)?;
        Ok(Candidate { context: context.clone(), dir, name, hold, heartbeats: BTreeMap::new() })
    }

    /// Returns whether another command has taken this one for dead. It must then join the queue again.
    pub fn is_evicted(&self) -> bool {
        self.hold.is_lost()
    }

    /// Returns whether no earlier candidate is alive, and removes the files of the dead ones.
    pub fn leads(&mut self) -> Result<bool> {
        let Context { env, repository, .. } = &self.context;
        let asked_at = env.now();
        let entries = repository.list(&self.dir)?;
        // The clock of this machine may differ from that of the storage, so only their durations are compared.
        let newest = entries.iter().map(|entry| entry.modified).max().unwrap_or_default();
        let before = std::mem::take(&mut self.heartbeats);
        let mut leads = true;
        for earlier in entries.iter().filter(|entry| entry.name < self.name && number_in(&entry.name).is_some()) {
            let fresh =
                SeenHeartbeat { modified: earlier.modified, seen_at: env.now(), age_then: newest - earlier.modified };
            let seen = before.get(&earlier.name).copied().filter(|seen| seen.modified == earlier.modified);
            let age = seen.map_or(fresh.age_then, |seen| seen.age_then + asked_at.since(seen.seen_at));
            let path = self.dir.join(&earlier.name);
            if HEARTBEAT.is_held(repository, &path, age.max(fresh.age_then)) {
                self.heartbeats.insert(earlier.name.clone(), seen.unwrap_or(fresh));
                leads = false;
            } else {
                let _ = repository.remove(&path);
            }
        }
        Ok(leads)
    }
}
