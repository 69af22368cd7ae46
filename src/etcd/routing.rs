//! Brings commands to the sequencer. One starts on the node that leads the shard of the head, so that a commit costs no
//! further hop, and [follows](crate::handover) that leadership.
//!
//! All this is for speed and for progress. A sequencer on any other node would be as safe.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use futures_util::future::{Either, select};
use matrixkv_base::probe::probe;
use tokio::sync::oneshot;

use crate::{
    Code, Status,
    call::{Command, Reply},
    forward, handover,
    inbox::Job,
    keyspace::Keyspace,
    lessor, sequencer,
};

/// The pause before a command is sent again, which doubles up to the longest.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(160);
/// [`Command::Follow`] waits so long for a revision.
const FOLLOW: Duration = Duration::from_secs(1);
/// One try of a command that may be repeated takes at most the deadline divided by this.
const TRIES_MIN: u32 = 3;
/// No try begins in this last part of the deadline.
const LAST_TRY_PART: u32 = 10;

/// The wrong guesses of one caller about the node of the sequencer.
#[derive(Default)]
pub(crate) struct Search {
    failures: usize,
    /// The name of a sequencer that has failed this caller.
    failed: Option<u64>,
}

impl Search {
    /// The node of the known sequencer, or else one on which a successor can start.
    pub fn target(&self, keyspace: &Keyspace) -> Option<u64> {
        let known = keyspace.known().filter(|head| head.node != 0 && Some(head.sequencer) != self.failed);
        known.map(|head| head.node).or_else(|| keyspace.host().leader_of(&keyspace.rows.head(), self.failures))
    }

    async fn send(&mut self, keyspace: &Arc<Keyspace>, command: &Command, timeout: Duration) -> Result<Reply, Status> {
        let (host, sequencer) = (keyspace.host(), keyspace.known().map(|head| head.sequencer));
        let outcome = match self.target(keyspace) {
            None => Err(Status::NO_LEADER),
            Some(node) if node == host.identity().1 => execute(keyspace, command.clone(), timeout).await,
            Some(node) => {
                probe!(Etcd, !command.may_repeat(), "an etcd write goes to the sequencer on another node");
                forward::send(keyspace, node, command, timeout).await
            }
        };
        *self = match &outcome {
            // A would-be successor has heard from the known sequencer, so that is the one to ask.
            Err(why) if *why == Status::BUSY => Search::default(),
            Err(why) if why.code == Code::UNAVAILABLE => {
                Search { failures: if self.failed == sequencer { self.failures + 1 } else { 0 }, failed: sequencer }
            }
            _ => Search::default(),
        };
        outcome
    }
}

/// Has the sequencer execute `command`. It is sent again only if it did not happen, or if that does no harm.
pub(crate) async fn send(keyspace: &Arc<Keyspace>, command: Command) -> Result<Reply, Status> {
    let (host, timeout) = (keyspace.host(), keyspace.limits().deadline);
    let (deadline, mut pause, mut search) = (host.now() + timeout, PAUSE_MIN, Search::default());
    if keyspace.known().is_none() {
        keyspace.sync().await?;
    }
    loop {
        let left = deadline.since(host.now());
        let patience = if command.may_repeat() { left.min(timeout / TRIES_MIN) } else { left };
        let why = match search.send(keyspace, &command, patience).await {
            Err(why) if why == Status::TIMED_OUT && command.may_repeat() => why,
            Err(why) if why != Status::TIMED_OUT && why.code == Code::UNAVAILABLE => why,
            outcome => return outcome,
        };
        host.sleep(pause.min(deadline.since(host.now()))).await;
        pause = PAUSE_MAX.min(pause * 2);
        // A successor may run already, and must not be replaced in turn.
        host.within(deadline.since(host.now()), keyspace.sync()).await;
        // A write with hardly any time left would end as one that may have happened.
        if deadline.since(host.now()) <= timeout / LAST_TRY_PART {
            return Err(why);
        }
    }
}

/// Executes a command on this node, if its sequencer runs or may start.
pub(crate) async fn execute(keyspace: &Arc<Keyspace>, command: Command, timeout: Duration) -> Result<Reply, Status> {
    let host = keyspace.host();
    if !keyspace.inbox.has_sequencer() {
        let leads = host.leader_of(&keyspace.rows.head(), 0) == Some(host.identity().1);
        if !leads || matches!(command, Command::Resign(_)) {
            return Err(Status::NO_LEADER);
        }
    }
    if let Command::Writes(all) = command {
        return Box::pin(forward::execute(keyspace, all.writes, timeout)).await;
    }
    if let Command::KeepAlive(id) = command {
        sequencer::submit(keyspace, None);
        return host.within(timeout, lessor::keep_alive(keyspace, id)).await.unwrap_or(Err(Status::TIMED_OUT));
    }
    if let Command::Follow(revision) = command {
        sequencer::submit(keyspace, None);
        let advanced = keyspace.advanced.notified();
        if keyspace.known().is_none_or(|head| head.revision <= revision) {
            host.within(FOLLOW, advanced).await;
        }
        return Ok(Reply { head: keyspace.known().map(Box::new), ..Reply::default() });
    }
    let (timeout, late) = match command {
        Command::Resign(_) => (handover::ROUND_WAIT, Status::BUSY),
        _ => (timeout, Status::TIMED_OUT),
    };
    let (reply, replied) = oneshot::channel();
    sequencer::submit(keyspace, Some(Job { command, deadline: host.now() + timeout, reply }));
    host.within(timeout, replied).await.and_then(Result::ok).unwrap_or(Err(late))
}

/// Runs on each node whose clients have used `keyspace`. It keeps a sequencer running, so that leases expire although
/// no client writes. It keeps the known mark recent, and for watch streams the tail too.
pub(crate) async fn follow(keyspace: Arc<Keyspace>) {
    let (host, mut search) = (keyspace.host(), Search::default());
    loop {
        keyspace.forget_history();
        if keyspace.may_be_replaced() {
            // Its streams end by this. The next round tries again.
            let _ = keyspace.shared.read_default_owner().await;
        }
        let first_stream = keyspace.first_stream.notified();
        let (before, is_watched) = (keyspace.known(), keyspace.streams.load(SeqCst) > 0);
        let revision = before.as_ref().map_or(0, |head| head.revision);
        let is_idle = !is_watched && search.failed.is_none();
        let ask = async {
            if is_idle {
                host.sleep(FOLLOW).await;
            }
            search.send(&keyspace, &Command::Follow(if is_watched { revision } else { 0 }), FOLLOW * 2).await
        };
        let reply = match select(pin!(ask), pin!(first_stream)).await {
            Either::Left((reply, _)) => reply,
            Either::Right(_) => continue,
        };
        let has_failed = reply.is_err();
        let head = reply.ok().and_then(|reply| reply.head);
        let is_current = match (head, before, keyspace.known()) {
            // The sequencer of this node has filled the tail.
            (Some(head), _, Some(known)) if known == *head && head.revision > revision => true,
            (Some(head), Some(before), _) if !is_watched && head.generation == before.generation => {
                if head.commits > before.commits {
                    keyspace.learn(Some(&before), &head, Vec::new());
                }
                true
            }
            _ => false,
        };
        if !is_current && keyspace.sync().await.is_err() || has_failed {
            host.sleep(PAUSE_MAX).await;
        }
    }
}
