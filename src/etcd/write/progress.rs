//! The part of the log that is committed and not applied yet, and the part that may be removed.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
};

use tokio::sync::Notify;

use crate::{
    format::rows::Head,
    mvcc::{Batch, Mirror},
};

/// What a sequencer, its applier and its trimmer know of each other.
pub(crate) struct Progress {
    state: Mutex<State>,
    /// Notified after each commit.
    committed: Notify,
    /// Notified when enough has gathered.
    hurry: Notify,
    /// Notified when there are rows to remove.
    has_garbage: Notify,
    /// Bytes of the log after the mark at which writes wait. The tail has room for twice as many.
    lag_max: usize,
    part_bytes: usize,
}

struct State {
    /// As it was committed last.
    head: Head,
    applied: i64,
    /// The last revision and the bytes of each commit that is not applied.
    unapplied: VecDeque<(i64, usize)>,
    lag: usize,
    /// The history before this revision is gone.
    trimmed: i64,
    /// Parts that no log row can name any more.
    abandoned: Vec<Abandoned>,
}

impl State {
    fn add(&mut self, revision: i64, bytes: usize) {
        self.unapplied.push_back((revision, bytes));
        self.lag += bytes;
    }

    fn next_trim(&self) -> Option<i64> {
        // The mark of the head counts, since a successor and other nodes begin there.
        Some(self.head.compacted.min(self.head.applied)).filter(|bound| *bound > self.trimmed)
    }
}

/// The attempts at a revision with fewer commits than these.
#[derive(Clone, Copy)]
pub(super) struct Abandoned {
    pub revision: i64,
    pub commits: u64,
}

impl Progress {
    /// The progress of a new sequencer, which finds the log of `head` applied up to its mark.
    pub async fn inherit(mirror: &Mirror, head: &Head) -> Progress {
        let state = State {
            head: head.clone(),
            applied: head.applied,
            unapplied: VecDeque::new(),
            lag: 0,
            trimmed: 1,
            abandoned: Vec::new(),
        };
        let progress = Progress {
            state: Mutex::new(state),
            committed: Notify::new(),
            hurry: Notify::new(),
            has_garbage: Notify::new(),
            lag_max: mirror.tail_bytes().div_ceil(2).max(1),
            part_bytes: mirror.limits().part_bytes,
        };
        let mut done = head.applied;
        while done < head.revision
            && !progress.is_behind()
            && let Ok(batches) = mirror.log(done, head).await
        {
            for batch in batches.iter().take_while(|batch| batch.row.after < head.revision) {
                done = batch.row.last;
                progress.lock().add(done, progress.lag_of(batch));
            }
        }
        if done < head.revision {
            // The size of the rest is not known, so writes wait until it is gone.
            progress.lock().add(head.revision, progress.lag_max);
        }
        progress
    }

    /// Staged parts need no room in the tail, so one revision of any size holds up no write. Two such revisions do.
    fn lag_of(&self, batch: &Batch) -> usize {
        batch.bytes + (batch.row.parts.len() * self.part_bytes).min(self.lag_max / 2)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }

    pub fn applied(&self) -> i64 {
        self.lock().applied
    }

    /// The bytes of the log that the applier takes at once.
    pub fn pass_bytes(&self) -> usize {
        self.lag_max / 2
    }

    /// The last revision of its next pass, which has at least one commit.
    pub fn end_of_pass(&self) -> i64 {
        let state = self.lock();
        let mut bytes = 0;
        let last = state.unapplied.iter().find(|(_, more)| {
            bytes += more;
            bytes >= self.pass_bytes()
        });
        last.map_or(state.head.revision, |(revision, _)| *revision)
    }

    /// Whether writes must wait.
    pub fn is_behind(&self) -> bool {
        self.lock().lag >= self.lag_max
    }

    pub fn committed(&self, head: &Head, batch: Option<&Batch>) {
        let mut state = self.lock();
        state.head = head.clone();
        if let Some(batch) = batch {
            state.add(head.revision, self.lag_of(batch));
        }
        if state.lag >= self.lag_max / 4 {
            self.hurry.notify_one();
        }
        if state.next_trim().is_some() {
            self.has_garbage.notify_one();
        }
        self.committed.notify_one();
    }

    /// `head` has followed a head with the same revision, so the earlier attempts at that revision have failed.
    pub fn abandon_parts(&self, head: &Head) {
        self.lock().abandoned.push(Abandoned { revision: head.revision, commits: head.commits });
        self.has_garbage.notify_one();
    }

    /// The first attempts whose parts are still to be removed.
    pub fn abandoned(&self) -> Option<Abandoned> {
        self.lock().abandoned.first().copied()
    }

    pub fn forget_abandoned(&self) {
        self.lock().abandoned.remove(0);
    }

    /// The history before this revision is gone.
    pub fn trimmed(&self) -> i64 {
        self.lock().trimmed
    }

    /// A later revision, if the history before it may go.
    pub fn next_trim(&self) -> Option<i64> {
        self.lock().next_trim()
    }

    pub fn note_trimmed(&self, bound: i64) {
        self.lock().trimmed = bound;
    }

    /// Resolves when more history may go, or when parts were abandoned.
    pub async fn until_garbage(&self) {
        self.has_garbage.notified().await;
    }

    /// The head that was committed last.
    pub fn head(&self) -> Head {
        self.lock().head.clone()
    }

    /// Resolves after the next commit.
    pub async fn next_commit(&self) {
        self.committed.notified().await;
    }

    /// Resolves when so much has gathered that the applier should not wait for more.
    pub async fn hurry(&self) {
        self.hurry.notified().await;
    }

    /// All rows up to this revision are written.
    pub fn advance(&self, applied: i64) {
        let mut state = self.lock();
        assert!((state.applied..=state.head.revision).contains(&applied), "the mark rises, up to the last revision");
        state.applied = applied;
        while let Some((_, bytes)) = state.unapplied.pop_front_if(|(last, _)| *last <= applied) {
            state.lag -= bytes;
        }
    }
}
