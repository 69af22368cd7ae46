//! Watchers of the other clients' keys. Each follows one watch after another, and resumes it with its token on a random
//! node, both when its stream ends and at random times. Sometimes a watcher stops reading. [`crate::check::watch`]
//! checks the events.
//!
//! Each watcher's last watch continues until it has caught up. The values that it has received must then equal those of
//! a scan.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use matrixkv::{
    api::watch::{Code, Event, EventWithResumeToken, Position},
    client::Client as Program,
    env::{Platform, within},
    types::{KeyRange, Rng},
};

use super::{stream::Stream, subject::Subject};
use crate::{
    check::{
        Invariant,
        reads::Read,
        watch::{Change, Heard, Watched, Wrong},
    },
    client::{BACK_OFF, Error, in_time, reserved::without_reserved},
    cluster::Cluster,
    knobs::{pick, seeded_rng},
    show,
    world::World,
};

/// A stream sends an event at least every five seconds.
const SILENCE_MAX: Duration = Duration::from_secs(6);

/// A watch must have caught up this long after the last request.
const CATCHING_UP_MAX: Duration = World::SETTLES_WITHIN;

/// The interval at which a watcher checks whether it should catch up, or has done so.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// The maximum duration of any watch but the last.
const WATCH_MAX: Duration = Duration::from_secs(25);

/// The longest time for which a slow watcher reads nothing.
const STALL_MAX: Duration = Duration::from_secs(8);

/// A watcher's queue holds one part in this many of the bytes of a store's history. A JSON event may be six times the
/// size of its change.
const QUEUE_PART: u64 = 4;
const EVENT_GROWTH: u64 = 6;

/// The phase of the run, which all watchers share.
#[derive(Default)]
pub(super) struct Signals {
    /// Whether each watcher must keep its connection until it is told to catch up. Resuming a watch reads its shards,
    /// which would count as load.
    pub stays: AtomicBool,
    /// The time up to which all changes must be received. It is set when the watchers are told to catch up.
    pub due: OnceLock<Duration>,
}

pub(super) struct Watcher {
    pub world: World,
    pub env: Platform,
    pub rng: Rng,
    pub signals: Arc<Signals>,
    is_slow: bool,
    /// The bytes of events that a node keeps for one watcher.
    queue_bytes: u64,
}

/// A watch, across all its connections.
pub(super) struct Watch {
    pub subject: Subject,
    pub position: Position,
    pub watched: Watched,
    /// The values according to the events.
    mirror: BTreeMap<Bytes, Option<Bytes>>,
    /// The node of the last connection.
    pub node: usize,
}

/// Runs watcher `number`, which starts no new watch after `end_at`. Must run on the watcher's machine.
pub(super) async fn run(world: World, number: usize, signals: Arc<Signals>, end_at: Duration) {
    let mut rng = seeded_rng(world.knobs().seed, &format!("watcher {number}"));
    let is_slow = number == 1 || rng.chance(0.2);
    let queue_bytes = world.knobs().history_bytes_max() / QUEUE_PART;
    Watcher { env: world.watcher_env(), world, rng, signals, is_slow, queue_bytes }.work(end_at).await;
}

impl Watcher {
    async fn work(mut self, end_at: Duration) {
        self.world.sleep(self.rng.duration(Duration::ZERO, end_at / 8)).await;
        loop {
            let until =
                self.world.now() + self.rng.duration(Duration::ZERO, WATCH_MAX / self.world.knobs().load_factor);
            let until = if until < end_at && self.rng.chance(0.7) { until } else { Duration::MAX };
            let mut watch = Watch::new(Subject::draw(self.world.knobs(), &mut self.rng));
            if let Err(why) = self.follow(&mut watch, until).await {
                let message = format!("{} through node{}: {why}", watch.subject, watch.node);
                return self.world.record().violation(Invariant::Watch, self.world.now(), message);
            }
            if until == Duration::MAX {
                return;
            }
        }
    }

    /// Resumes the watch until `until`, or until it has caught up at the end of the run.
    async fn follow(&mut self, watch: &mut Watch, until: Duration) -> Result<(), String> {
        if self.rng.chance(0.2) {
            self.follow_by_program(watch, until).await?;
        }
        while !self.has_caught_up(watch).await? && self.world.now() < until {
            let away = pick(&mut self.rng, &[Duration::ZERO, BACK_OFF.1, BACK_OFF.1, BACK_OFF.1 * 8, STALL_MAX]);
            let away = if self.signals.due.get().is_some() { BACK_OFF.1 } else { away };
            self.world.sleep(self.rng.duration(BACK_OFF.0, BACK_OFF.0 + away)).await;
            let lasts = pick(&mut self.rng, &[20, 300, 3000, 3000, 20_000, 20_000]);
            let leaves_at = self.world.now() + self.rng.duration(Duration::ZERO, Duration::from_millis(lasts));
            self.connect(watch, leaves_at.min(until)).await?;
        }
        Ok(())
    }

    /// Opens one connection, and follows it until `leaves_at` at the latest.
    async fn connect(&mut self, watch: &mut Watch, leaves_at: Duration) -> Result<(), String> {
        let (world, asked) = (self.world.clone(), self.world.now());
        watch.node = self.rng.below(world.knobs().nodes as u64) as usize;
        let (is_up, address) = (world.nodes_up().contains(&watch.node), world.client_address(watch.node));
        let opening = Stream::open(&self.env, &address, watch.subject.call(watch.position.token(), &mut self.rng));
        let opened = in_time(&self.env, world.knobs().request_deadline + SILENCE_MAX, opening).await;
        let ended = match opened {
            Ok(stream) => {
                match watch.position.decoded_token() {
                    Some(_) => world.record().count("watches resumed", 1),
                    None => (watch.watched.asked, watch.watched.began) = (asked, world.now()),
                }
                self.read(watch, stream, leaves_at).await?
            }
            Err(Error::Invalid(why)) if !world.lost_its_data_dir(watch.node) => return Err(why),
            Err(error) => Some(error.to_string()),
        };
        match ended {
            Some(why) if is_up && world.model().is_calm_since(asked) => {
                Err(format!("the cluster is calm, and it ends with {why}"))
            }
            _ => Ok(()),
        }
    }

    /// Reads events from `stream`. Returns the reason if the stream ended before the watcher left it, unless the
    /// watcher was too slow.
    async fn read(
        &mut self,
        watch: &mut Watch,
        mut stream: Stream,
        leaves_at: Duration,
    ) -> Result<Option<String>, String> {
        let world = self.world.clone();
        let (mut heard_at, mut has_stalled) = (world.now(), false);
        if self.is_slow && self.signals.due.get().is_none() && self.rng.chance(0.4) {
            world.sleep(self.rng.duration(Duration::ZERO, STALL_MAX)).await;
            (heard_at, has_stalled) = (world.now(), true);
        }
        // Sometimes leave after a number of messages. Reading takes no simulated time, so a deadline alone never falls
        // between two messages that arrived together.
        let mut messages_left = if self.rng.chance(0.3) { self.rng.between(1, 12) } else { u64::MAX };
        let mut leaves_at = leaves_at.max(world.now() + if has_stalled { POLL_INTERVAL } else { Duration::ZERO });
        while self.must_stay() || messages_left > 0 && world.now() < leaves_at {
            if self.signals.due.get().is_some() {
                leaves_at = leaves_at.min(heard_at + POLL_INTERVAL);
            }
            let Some(next) = within(&self.env, POLL_INTERVAL, stream.next()).await else {
                if world.now() > heard_at + SILENCE_MAX {
                    return Ok(Some(format!("a silence of {}", show::time(SILENCE_MAX))));
                }
                continue;
            };
            // The node closes the connection of a watcher that does not even read its final error event.
            let Some(message) = next? else { return Ok((!has_stalled).then(|| "a broken connection".into())) };
            (heard_at, messages_left) = (world.now(), messages_left.saturating_sub(1));
            watch.advance(&message)?;
            self.record_event(watch, message.event.clone())?;
            self.compare_with_model(watch, &message.event);
            let may_be_slow = has_stalled || self.may_overflow(watch);
            match message.event {
                Event::Error { code: Code::Slow, .. } if may_be_slow => return Ok(None),
                Event::Error { code: Code::Slow, error } => return Err(format!("{error}, although it reads at once")),
                Event::Error { code: Code::Forbidden, error } if !world.lost_its_data_dir(watch.node) => {
                    return Err(error);
                }
                Event::Error { error, .. } => return Ok(Some(error)),
                _ => {}
            }
        }
        Ok(None)
    }

    /// Reports some events to the model as reads: the key must have had that value, with or without a TTL.
    fn compare_with_model(&mut self, watch: &Watch, event: &Event) {
        if let Event::Put { key, value, ttl_ms, .. } = event
            && self.rng.chance(0.2)
        {
            let what = format!("an event of {}", watch.subject);
            let mut read = Read::new(what, Duration::ZERO..=self.world.now(), KeyRange::of_key(key));
            read.invariant = Invariant::Watch;
            read.found_with_ttl(key, value, Some(ttl_ms.is_some()));
            self.world.record().observer.requests().note_read(read);
        }
    }

    fn must_stay(&self) -> bool {
        self.signals.stays.load(Ordering::Relaxed) && self.signals.due.get().is_none()
    }

    pub fn record_event(&self, watch: &mut Watch, event: Event) -> Result<(), String> {
        let record = self.world.record();
        let kind = if let Event::Error { code, .. } = event { code.into() } else { event.name() };
        record.count(&format!("events of watches: {kind}"), 1);
        let Some(heard) = watch.apply(event) else { return Ok(()) };
        // This is only a coarse check. The later check of all events knows more about each key that changed.
        if let Heard::ReadAgain(range) = &heard
            && !record.observer.model().histories.may_be_lost(range, watch.watched.asked)
        {
            return Err(format!("it must read {} again, although no replica has lost a change", show::range(range)));
        }
        watch.watched.heard.push((self.world.now(), heard));
        Ok(())
    }

    /// Returns whether more has changed since the watch started than its queue holds. The watcher may have been
    /// disconnected for all that time.
    fn may_overflow(&self, watch: &Watch) -> bool {
        let changed = self.world.model().histories.all_bytes_since(watch.watched.asked);
        changed * EVENT_GROWTH > self.queue_bytes
    }

    /// Checks the events so far. Returns true if the run is over and the watch has received all its changes.
    async fn has_caught_up(&self, watch: &Watch) -> Result<bool, String> {
        let (world, due) = (&self.world, self.signals.due.get().copied());
        let judged = watch.watched.check(&world.model(), due.unwrap_or_default());
        let behind = match judged {
            Err(Wrong::Event(why)) => return Err(why),
            _ if due.is_none() => return Ok(false),
            _ if watch.position.decoded_token().is_none() => "it has not begun".into(),
            Err(Wrong::Behind(why)) => why,
            Ok(()) => match self.compare(watch).await {
                Ok(()) => {
                    world.record().count("watches that caught up", 1);
                    return Ok(true);
                }
                Err(why) => why,
            },
        };
        if due.is_some_and(|due| world.now() > due + CATCHING_UP_MAX) {
            return Err(format!(
                "{} after the last request it has not caught up: {behind}",
                show::time(CATCHING_UP_MAX)
            ));
        }
        Ok(false)
    }

    /// Compares the events with a scan, and fails with the first difference. Only a watch with an initial list knows
    /// all its keys.
    async fn compare(&self, watch: &Watch) -> Result<(), String> {
        let nodes = self.world.nodes_up().into_iter().map(|node| self.world.client_address(node));
        let (program, range) = (Program::with_env(self.env.clone(), nodes), &watch.subject.range);
        let (mut rows, mut next) = (BTreeMap::new(), Some(Bytes::from(range.start.clone())));
        while let Some(start) = next.filter(|start| range.contains(start)) {
            let page = program.scan(start, 50).await.map_err(|failure| failure.to_string())?;
            rows.extend(page.rows.into_iter().filter(|(key, _)| range.contains(key)));
            next = page.next;
        }
        let mut keys = watch.mirror.keys().chain(rows.keys().filter(|_| watch.subject.lists));
        match keys.find(|key| watch.mirror.get(*key).and_then(Option::as_ref) != rows.get(*key)) {
            Some(key) => Err(format!("key {} has another value in a scan than by the events", show::bytes(key))),
            None => Ok(()),
        }
    }
}

impl Watch {
    fn new(subject: Subject) -> Watch {
        let (range, lists) = (without_reserved(subject.range.clone()), subject.lists);
        let (asked, began, unknown) = (Duration::MAX, Duration::MAX, crate::fault::witness_keys());
        let watched = Watched { range, lists, asked, began, heard: Vec::new(), unknown };
        Watch { subject, position: Position::default(), watched, mirror: BTreeMap::new(), node: 0 }
    }

    /// Advances the position past `message`. Fails if the token moves backwards, because resuming from it would repeat
    /// events.
    fn advance(&mut self, message: &EventWithResumeToken) -> Result<(), String> {
        let before = self.position.clone();
        self.position.apply(message).map_err(|why| why.to_string())?;
        let tokens = before.decoded_token().zip(self.position.decoded_token());
        let Some((old, new)) = tokens.filter(|_| !matches!(message.event, Event::ReadAgain { .. })) else {
            return Ok(());
        };
        for (start, end, had) in old.delivered_revisions_by_range.within(&old.start, &old.end) {
            if let Some((key, _, has)) =
                new.delivered_revisions_by_range.within(start, end).find(|(.., has)| *has < had)
            {
                return Err(format!("its token goes back from revision {had:?} to {has:?} at {}", show::bytes(key)));
            }
        }
        Ok(())
    }

    /// Applies `event` to the mirror. Returns it in the checker's form, if it concerns keys.
    fn apply(&mut self, event: Event) -> Option<Heard> {
        let mut set = |key: &Bytes, value| self.mirror.insert(key.clone(), value);
        // Exclude the reserved keys, as in the watch's range: the end of all keys stands for the end of the clients'
        // keys.
        let range = |start: Bytes, end: Bytes| without_reserved(KeyRange { start: start.into(), end: end.into() });
        let heard = match event {
            Event::Put { key, value, version, listed, .. } => {
                set(&key, Some(value));
                if listed { Heard::Row(key, version) } else { Heard::Key(key, Change::Put(version)) }
            }
            Event::Delete { key } => {
                set(&key, None);
                Heard::Key(key, Change::Delete)
            }
            Event::Expire { key } => {
                set(&key, None);
                Heard::Key(key, Change::Expire)
            }
            Event::DeleteRange { start, end } => Heard::Range(range(start, end)),
            Event::ReadAgain { start, end } => Heard::ReadAgain(range(start, end)),
            Event::Listed => Heard::Listed,
            Event::Position | Event::Error { .. } => return None,
        };
        if let Heard::Range(range) | Heard::ReadAgain(range) = &heard {
            self.mirror.retain(|key, _| !range.contains(key));
        }
        Some(heard)
    }
}
