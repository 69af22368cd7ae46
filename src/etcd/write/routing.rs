//! Brings commands to the sequencer. One starts on the node that leads the shard of the head, so that a commit costs no
//! further hop, and [follows](super::handover) that leadership.
//!
//! All this is for speed and for progress. A sequencer on any other node would be as safe.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::{Either, select};
use matrixkv_base::probe::probe;
use tokio::sync::oneshot;

use super::{forward, handover, jobs::Job, lessor, sequencer, writer::Writer};
use crate::{
    format::{
        Cause, Error,
        call::{Command, Reply},
    },
    mvcc::Mirror,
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
    pub fn target(&self, mirror: &Mirror) -> Option<u64> {
        let known = mirror.known().filter(|head| head.node != 0 && Some(head.sequencer) != self.failed);
        known.map(|head| head.node).or_else(|| mirror.host().leader_of(&mirror.rows.head(), self.failures))
    }

    async fn send(&mut self, writer: &Arc<Writer>, command: &Command, timeout: Duration) -> Result<Reply, Error> {
        let mirror = &writer.mirror;
        let host = writer.host();
        let sequencer = mirror.known().map(|head| head.sequencer);
        let outcome = match self.target(mirror) {
            None => Err(Cause::NoLeader.into()),
            Some(node) if node == host.identity().1 => execute(writer, command.clone(), timeout).await,
            Some(node) => {
                probe!(Etcd, !command.may_repeat(), "an etcd write goes to the sequencer on another node");
                forward::send(writer, node, command, timeout).await
            }
        };
        *self = match &outcome {
            // A would-be successor has heard from the known sequencer, so that is the one to ask.
            Err(why) if why.is(Cause::Busy) => Search::default(),
            Err(why) if why.is_transient() => {
                Search { failures: if self.failed == sequencer { self.failures + 1 } else { 0 }, failed: sequencer }
            }
            _ => Search::default(),
        };
        outcome
    }
}

/// Has the sequencer execute `command`. It is sent again only if it did not happen, or if that does no harm.
pub(crate) async fn send(writer: &Arc<Writer>, command: Command) -> Result<Reply, Error> {
    let mirror = &writer.mirror;
    let (host, timeout) = (mirror.host(), mirror.limits().deadline);
    let (deadline, mut pause, mut search) = (host.now() + timeout, PAUSE_MIN, Search::default());
    if mirror.known().is_none() {
        mirror.sync().await?;
    }
    loop {
        let left = deadline.since(host.now());
        let patience = if command.may_repeat() { left.min(timeout / TRIES_MIN) } else { left };
        let why = match search.send(writer, &command, patience).await {
            Err(why) if why.may_have_happened() && command.may_repeat() => why,
            Err(why) if !why.may_have_happened() && why.is_transient() => why,
            outcome => return outcome,
        };
        host.sleep(pause.min(deadline.since(host.now()))).await;
        pause = PAUSE_MAX.min(pause * 2);
        // A successor may run already, and must not be replaced in turn.
        host.within(deadline.since(host.now()), mirror.sync()).await;
        // A write with hardly any time left would end as one that may have happened.
        if deadline.since(host.now()) <= timeout / LAST_TRY_PART {
            return Err(why);
        }
    }
}

/// Executes a command on this node, if its sequencer runs or may start.
pub(crate) async fn execute(writer: &Arc<Writer>, command: Command, timeout: Duration) -> Result<Reply, Error> {
    let mirror = &writer.mirror;
    let host = mirror.host();
    if !writer.has_sequencer() {
        let leads = host.leader_of(&mirror.rows.head(), 0) == Some(host.identity().1);
        if !leads || matches!(command, Command::Resign(_)) {
            return Err(Cause::NoLeader.into());
        }
    }
    if let Command::Writes(all) = command {
        return Box::pin(forward::execute(writer, all.writes, timeout)).await;
    }
    if let Command::KeepAlive(id) = command {
        sequencer::submit(writer, None);
        return host.within(timeout, lessor::keep_alive(writer, id)).await.unwrap_or(Err(Error::UNKNOWN));
    }
    if let Command::Follow(revision) = command {
        sequencer::submit(writer, None);
        mirror.wait_beyond(revision, FOLLOW).await;
        return Ok(Reply { head: mirror.known().map(Box::new), ..Reply::default() });
    }
    let (timeout, late) = match command {
        Command::Resign(_) => (handover::ROUND_WAIT, Cause::Busy.into()),
        _ => (timeout, Error::UNKNOWN),
    };
    let (reply, replied) = oneshot::channel();
    sequencer::submit(writer, Some(Job { command, deadline: host.now() + timeout, reply }));
    host.within(timeout, replied).await.and_then(Result::ok).unwrap_or(Err(late))
}

/// Runs on each node whose clients have used `keyspace`. It keeps a sequencer running, so that leases expire although
/// no client writes. It keeps the known mark recent, and for watch streams the tail too.
pub(crate) async fn follow(writer: Arc<Writer>) {
    let mirror = &writer.mirror;
    let (host, mut search) = (mirror.host(), Search::default());
    loop {
        mirror.forget_history();
        if mirror.may_be_replaced() {
            // Its streams end by this. The next round tries again.
            let _ = mirror.shared.read_default_owner().await;
        }
        let first_stream = mirror.subscriptions().first_listener();
        let (before, is_watched) = (mirror.known(), mirror.subscriptions().has_listeners());
        let revision = before.as_ref().map_or(0, |head| head.revision);
        let is_idle = !is_watched && search.failed.is_none();
        let ask = async {
            if is_idle {
                host.sleep(FOLLOW).await;
            }
            search.send(&writer, &Command::Follow(if is_watched { revision } else { 0 }), FOLLOW * 2).await
        };
        let reply = match select(pin!(ask), pin!(first_stream)).await {
            Either::Left((reply, _)) => reply,
            Either::Right(_) => continue,
        };
        let has_failed = reply.is_err();
        let head = reply.ok().and_then(|reply| reply.head);
        let is_current = match (head, before, mirror.known()) {
            // The sequencer of this node has filled the tail.
            (Some(head), _, Some(known)) if known == *head && head.revision > revision => true,
            (Some(head), Some(before), _) if !is_watched && head.generation == before.generation => {
                if head.commits > before.commits {
                    mirror.learn(Some(&before), &head, Vec::new());
                }
                true
            }
            _ => false,
        };
        if !is_current && mirror.sync().await.is_err() || has_failed {
            host.sleep(PAUSE_MAX).await;
        }
    }
}
