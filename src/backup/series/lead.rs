//! Lets only one `ctl backup --follow` write to a series. Each command holds a numbered file, and the live one with
//! the lowest number leads. Two commands may both lead for a short time, as after a pause of the first. Their chains
//! of points then fork, and both chains are valid.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use matrixkv_base::types::Instant;
use matrixkv_env::Backoff;

use crate::{
    Context, ErrorKind, Result,
    storage::{Heartbeat, Hold},
};

/// The directory of the numbered files, next to the backups of the series.
const FOLLOWING_DIR: &str = "following";

/// No point is made until the file of a dead leader is stale, so these times are as short as the budget of two
/// requests for each point allows.
const HEARTBEAT: Heartbeat = Heartbeat { interval: Duration::from_secs(9), stale_after: Duration::from_secs(16) };

/// The intervals at which the leader checks that no other command leads. Two commands that start together may both have
/// found no other, so the first checks come sooner.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(5);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The place of this process in the queue of the commands that follow into a series.
pub(super) struct Candidate {
    queue: QueueReader,
    hold: Hold,
    /// The check that is running in the background.
    check: Option<BoxFuture<'static, Result<Role>>>,
    check_at: Instant,
    check_intervals: Backoff,
}

/// What the queue means for one candidate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Leader,
    Standby,
    /// The candidate's file is gone, so the others no longer see it. It must join the queue again.
    Evicted,
}

#[derive(Clone)]
struct QueueReader {
    context: Context,
    dir: PathBuf,
    own_name: String,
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
        Ok(Candidate {
            queue: QueueReader { context: context.clone(), dir, own_name: name, heartbeats: BTreeMap::new() },
            hold,
            check: None,
            check_at: Instant::default(),
            check_intervals: Backoff::new(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX),
        })
    }

    /// Reads the queue, and removes the files of dead candidates.
    pub fn role(&mut self) -> Result<Role> {
        let role = self.queue.role();
        self.check_at = self.queue.context.env.now() + CHECK_INTERVAL_MIN;
        role
    }

    /// Returns whether a leader has lost the lead. The queue is read now and then in the background, so that a slow
    /// listing delays no point.
    pub fn is_deposed(&mut self) -> bool {
        let env = &self.queue.context.env;
        if let Some(role) = self.check.as_mut().and_then(FutureExt::now_or_never) {
            self.check = None;
            self.check_at = env.now() + self.check_intervals.next_delay();
            if role.is_ok_and(|role| role != Role::Leader) {
                return true;
            }
        }
        if self.check.is_none() && env.now() >= self.check_at {
            let mut queue = self.queue.clone();
            self.check = Some(env.spawn_thread("check the lead", async move { queue.role() }).boxed());
        }
        self.hold.is_lost()
    }
}

impl QueueReader {
    fn role(&mut self) -> Result<Role> {
        let Context { env, repository, .. } = &self.context;
        let asked_at = env.now();
        let entries = match repository.list(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries?,
        };
        if !entries.iter().any(|entry| entry.name == self.own_name) {
            return Ok(Role::Evicted);
        }
        // The clock of this machine may differ from that of the storage, so only their durations are compared.
        let newest = entries.iter().map(|entry| entry.modified).max().unwrap_or_default();
        let before = std::mem::take(&mut self.heartbeats);
        let mut role = Role::Leader;
        for earlier in entries.iter().filter(|entry| entry.name < self.own_name && number_in(&entry.name).is_some()) {
            let fresh =
                SeenHeartbeat { modified: earlier.modified, seen_at: env.now(), age_then: newest - earlier.modified };
            let seen = before.get(&earlier.name).copied().filter(|seen| seen.modified == earlier.modified);
            let age = seen.map_or(fresh.age_then, |seen| seen.age_then + asked_at.since(seen.seen_at));
            let path = self.dir.join(&earlier.name);
            if HEARTBEAT.is_held(repository, &path, age.max(fresh.age_then)) {
                self.heartbeats.insert(earlier.name.clone(), seen.unwrap_or(fresh));
                role = Role::Standby;
            } else {
                let _ = repository.remove(&path);
            }
        }
        Ok(role)
    }
}
