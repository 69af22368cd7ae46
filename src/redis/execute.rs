//! Runs commands on keys.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;

use super::{
    on_key::{OnKey, State},
    parse::Combine,
    resp::Reply,
};
use crate::{
    client::{Answer, Failure},
    env::{Env, within},
    front::{COUNTED_BYTES_MIN, Front, InFlight, Share},
    probe::probe,
    types::Instant,
    wire::{Edit, Fetched, Lifetime, Op, Update, Updated, When},
};

/// An answer comes within this time. Many clients give up after three seconds, and send the command again.
const ANSWER_MAX: Duration = Duration::from_millis(2500);
/// Keys that a connection works on at once.
pub(super) const KEYS_AT_ONCE: usize = 64;
/// The pause after which a node with too many requests in flight is asked again.
const PAUSE: Duration = Duration::from_millis(5);
/// A command that reads and then writes is tried so often, if others write to the key meanwhile.
const TRIES: usize = 64;

/// Commands that arrived together. They share the time for their answers, and the memory.
pub(super) struct Batch<E: Env> {
    pub front: Front<E>,
    /// Whether it is one command, and the client waits for its answer before it sends another one.
    is_alone: bool,
    until: Instant,
    /// Whether an answer did not come in time.
    is_late: AtomicBool,
    held: Mutex<Held>,
}

/// The memory of replies.
#[derive(Default)]
struct Held {
    shares: Vec<Share>,
    /// Bytes of replies for which no memory is taken yet.
    bytes: usize,
}

impl<E: Env> Batch<E> {
    pub fn new(front: Front<E>, is_alone: bool) -> Self {
        let until = front.env.now() + ANSWER_MAX;
        Batch { front, is_alone, until, is_late: AtomicBool::new(false), held: Mutex::default() }
    }

    /// The next commands have time of their own. After a command that got no answer in time the others are not begun:
    /// the client may be gone.
    pub fn go_on(&mut self) {
        if !*self.is_late.get_mut() {
            self.until = self.front.env.now() + ANSWER_MAX;
        }
    }

    /// The error of a command that failed.
    pub fn error(&self, failure: &Failure) -> Reply {
        Reply::Error(match failure {
            Failure::Invalid(why) => format!("ERR {why}"),
            // Clients know these two words.
            Failure::Unauthenticated(why) => format!("NOAUTH Authentication required: {why}"),
            Failure::Denied(why) => format!("NOPERM {why}"),
            // Clients take this for a broken connection, and try again. In a pipeline they would repeat all commands.
            Failure::NotNow(why) if self.is_alone => {
                format!("LOADING the command did not happen, and may be tried again: {why}")
            }
            Failure::NotNow(why) => format!("NOTDONE the command did not happen, and may be tried again: {why}"),
            Failure::Unknown(why) => format!("UNKNOWN the command may have happened: {why}"),
        })
    }

    /// The result of `work`, if it comes in time.
    async fn in_time<T>(&self, is_read: bool, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let left = self.until - self.front.env.now();
        if left.is_zero() {
            probe!("the rest of a pipeline is not begun after a late command");
            return Err(Failure::NotNow("the commands before it took too long".into()));
        }
        let late = || {
            self.is_late.store(true, Ordering::Relaxed);
            let why = "no answer in time".to_owned();
            if is_read { Failure::NotNow(why) } else { Failure::Unknown(why) }
        };
        within(&self.front.env, left, work).await.unwrap_or_else(|| Err(late()))
    }

    /// Counts a command as in flight. If there are too many it waits.
    async fn admit(&self, kind: &'static str) -> Result<InFlight<'_>, Failure> {
        while self.front.env.now() < self.until {
            match self.front.try_admit() {
                Ok(in_flight) => return Ok(in_flight),
                Err(_) => self.front.env.sleep(PAUSE).await,
            }
        }
        self.front.admit(kind).map_err(|full| Failure::NotNow(full.to_string()))
    }

    /// Counts the memory of a reply until the batch is answered. A read without memory did not happen.
    pub fn hold(&self, reply: Reply, is_read: bool) -> Result<Reply, Failure> {
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.bytes += reply.bytes();
        if (held.bytes as u64) < COUNTED_BYTES_MIN {
            return Ok(reply);
        }
        match self.front.memory.for_answer(std::mem::take(&mut held.bytes) as u64) {
            Ok(share) => held.shares.push(share),
            Err(full) if is_read => return Err(Failure::NotNow(full.to_string())),
            Err(_) => {}
        }
        Ok(reply)
    }

    /// Runs commands on keys, and combines their replies.
    pub async fn on_keys(&self, keys: &[(Bytes, OnKey)], combine: Combine) -> Result<Reply, Failure> {
        let mut results = Vec::with_capacity(keys.len());
        for some in keys.chunks(KEYS_AT_ONCE) {
            match some {
                [(key, command)] => results.push(self.on_key(key, command).await),
                some => results.extend(join_all(some.iter().map(|(key, command)| self.on_key(key, command))).await),
            }
        }
        let is_unknown = |failure: &Failure| matches!(failure, Failure::Unknown(_));
        let failures = || results.iter().filter_map(|result| result.as_ref().err());
        let Some(worst) = failures().find(|failure| is_unknown(failure)).or(failures().next()) else {
            return Ok(combine.replies(results.into_iter().flatten().collect()));
        };
        let (failed, all) = (failures().count(), keys.len());
        let is_partly_done = failed < all && !keys.iter().all(|(_, command)| command.is_read());
        probe!(is_partly_done, "a Redis command on several keys fails for some of them");
        Err(if is_partly_done && !is_unknown(worst) {
            Failure::Unknown(format!("it happened for {} of {all} keys: {worst}", all - failed))
        } else {
            worst.clone()
        })
    }

    async fn on_key(&self, key: &Bytes, command: &OnKey) -> Result<Reply, Failure> {
        let is_read = command.is_read();
        let _in_flight = self.admit(if is_read { "get" } else { "set" }).await?;
        let work = async {
            match command.op(key) {
                Some(op) => self.front.execute(op).await.map(|answer| command.reply(answer)),
                None => {
                    let replies = self.together(key, std::slice::from_ref(command), None).await?;
                    Ok(replies.and_then(|mut replies| replies.pop()).expect("a command has a reply"))
                }
            }
        };
        self.hold(self.in_time(is_read, work).await?, is_read)
    }

    /// Runs all `commands` on `key` at one moment. `None`, and nothing is changed, if the key has not the `watched`
    /// version.
    pub async fn all_on_key(
        &self,
        key: &Bytes,
        commands: &[OnKey],
        watched: Option<Option<u64>>,
    ) -> Result<Option<Vec<Reply>>, Failure> {
        let _in_flight = self.admit("set").await?;
        self.in_time(false, self.together(key, commands, watched)).await
    }

    async fn together(
        &self,
        key: &Bytes,
        commands: &[OnKey],
        watched: Option<Option<u64>>,
    ) -> Result<Option<Vec<Reply>>, Failure> {
        let bytes_max = self.front.limits.value_bytes_max;
        for tries in 0..TRIES {
            probe!(tries > 0, "a Redis command that reads and then writes loses a race and begins again");
            let found = fetch(&self.front, key).await?;
            let version = found.as_ref().map(|found| found.version);
            if watched.is_some_and(|watched| watched != version) {
                probe!("EXEC finds that its watched key has changed");
                return Ok(None);
            }
            let before = found.map(|Fetched { value, millis_left, .. }| State { value, millis_left });
            let mut after = before.clone();
            let replies: Vec<_> = commands.iter().map(|command| command.apply(&mut after, bytes_max)).collect();
            if replies.iter().map(Reply::bytes).sum::<usize>() > self.front.limits.body_bytes_max {
                return Err(Failure::Invalid("the replies would be too long (limits.body-bytes-max)".into()));
            }
            if after == before {
                return Ok(Some(replies));
            }
            let update = Update { when: version.map_or(When::Absent, When::Version), ..update(before, after) };
            match self.front.execute(Op::Update { key: key.clone(), update, wants_old: false }).await? {
                Answer::Updated(Updated { judged, .. }) if judged.is_done => return Ok(Some(replies)),
                // Another client was faster.
                _ => {}
            }
        }
        Err(Failure::NotNow("other clients write to this key all the time".into()))
    }
}

impl Combine {
    /// The reply to a command with these replies of its keys.
    pub fn replies(self, mut replies: Vec<Reply>) -> Reply {
        let number = |reply: &Reply| if let Reply::Number(number) = reply { *number } else { 0 };
        match self {
            Combine::One => replies.pop().expect("a command has a reply"),
            Combine::List => Reply::List(replies),
            Combine::Sum => Reply::Number(replies.iter().map(number).sum()),
            Combine::Ok => Reply::OK,
        }
    }
}

/// The write that leads from one state to another.
fn update(before: Option<State>, after: Option<State>) -> Update {
    let Some(after) = after else {
        return Update { when: When::Always, edit: Edit::Remove, lifetime: Lifetime::Forever };
    };
    let is_same = |before: &State| before.millis_left == after.millis_left;
    let lifetime = match after.millis_left {
        _ if before.as_ref().is_some_and(is_same) => Lifetime::Keep,
        Some(millis) => Lifetime::Millis(millis),
        None => Lifetime::Forever,
    };
    Update { when: When::Always, edit: Edit::Put(after.value), lifetime }
}

/// The key with its version, if it is there.
pub(super) async fn fetch<E: Env>(front: &Front<E>, key: &Bytes) -> Result<Option<Fetched>, Failure> {
    match front.execute(Op::Fetch { key: key.clone() }).await? {
        Answer::Fetched(found) => Ok(found),
        _ => Err(Failure::NotNow("the cluster sent a reply of an unexpected type".into())),
    }
}
