//! Brings commands to the sequencer. It runs on the node that leads the shard of the head, so that a commit costs no
//! further hop. That is only for speed: a sequencer on any other node would be as safe.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use futures_util::future::{Either, select};
use matrixkv_base::probe::probe;
use prost::Message;
use tokio::sync::oneshot;

use crate::{
    Code, Status,
    call::{Call, Command, Reply},
    inbox::Job,
    keyspace::Keyspace,
    sequencer,
};

/// The pause before a command is sent again, which doubles up to the longest.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(160);
/// [`Command::Follow`] waits so long for a revision.
const FOLLOW: Duration = Duration::from_secs(1);
/// One try of a command that may be repeated takes at most the deadline divided by this.
const TRIES_MIN: u32 = 3;

/// Has the sequencer execute `command`. It is sent again only if it did not happen, or if that does no harm.
pub(crate) async fn send(keyspace: &Arc<Keyspace>, command: Command) -> Result<Reply, Status> {
    let (host, timeout) = (keyspace.host(), keyspace.limits().deadline);
    let (deadline, mut pause, mut failures) = (host.now() + timeout, PAUSE_MIN, 0);
    loop {
        let left = deadline.since(host.now());
        let patience = if command.may_repeat() { left.min(timeout / TRIES_MIN) } else { left };
        let why = match send_once(keyspace, &command, patience, failures).await {
            Err(why) if why == Status::TIMED_OUT && command.may_repeat() => why,
            Err(why) if why != Status::TIMED_OUT && why.code == Code::UNAVAILABLE => why,
            outcome => return outcome,
        };
        if host.now() + pause >= deadline {
            return Err(why);
        }
        host.sleep(pause).await;
        (pause, failures) = (PAUSE_MAX.min(pause * 2), failures + 1);
    }
}

async fn send_once(
    keyspace: &Arc<Keyspace>,
    command: &Command,
    timeout: Duration,
    failures: usize,
) -> Result<Reply, Status> {
    let host = keyspace.host();
    let leader = host.leader_of(&keyspace.rows.head(), failures).ok_or(Status::NO_LEADER)?;
    if leader == host.identity().1 {
        return execute(keyspace, command.clone(), timeout).await;
    }
    probe!(!command.may_repeat(), "an etcd write goes to the sequencer on another node");
    let call =
        Call { keyspace: keyspace.name.clone(), timeout: timeout.as_millis() as u64, command: Some(command.clone()) };
    Reply::decode_outcome(host.call(leader, call.encode_to_vec().into(), timeout).await?)
}

/// Executes a command on this node, if it leads the shard of the head.
pub(crate) async fn execute(keyspace: &Arc<Keyspace>, command: Command, timeout: Duration) -> Result<Reply, Status> {
    let host = keyspace.host();
    if host.leader_of(&keyspace.rows.head(), 0) != Some(host.identity().1) {
        return Err(Status::NO_LEADER);
    }
    if let Command::Follow(revision) = command {
        sequencer::submit(keyspace, None);
        let advanced = keyspace.advanced.notified();
        if keyspace.known().is_none_or(|head| head.revision <= revision) {
            host.within(FOLLOW, advanced).await;
        }
        return Ok(Reply { head: keyspace.known().map(Box::new), ..Reply::default() });
    }
    let (arrived, (reply, replied)) = (host.now(), oneshot::channel());
    sequencer::submit(keyspace, Some(Job { command, arrived, deadline: arrived + timeout, reply }));
    host.within(timeout, replied).await.and_then(Result::ok).unwrap_or(Err(Status::TIMED_OUT))
}

/// Runs on each node whose clients have used `keyspace`. It keeps a sequencer running, so that leases expire although
/// no client writes. It keeps the known mark recent, and for watch streams the tail too.
pub(crate) async fn follow(keyspace: Arc<Keyspace>) {
    let (host, mut failures) = (keyspace.host(), 0);
    loop {
        let first_stream = keyspace.first_stream.notified();
        let (before, is_watched) = (keyspace.known(), keyspace.streams.load(SeqCst) > 0);
        let revision = before.as_ref().map_or(0, |head| head.revision);
        let ask = async {
            if !is_watched {
                host.sleep(FOLLOW).await;
            }
            let command = Command::Follow(if is_watched { revision } else { 0 });
            send_once(&keyspace, &command, FOLLOW * 2, failures).await
        };
        let Either::Left((reply, _)) = select(pin!(ask), pin!(first_stream)).await else { continue };
        failures = if reply.is_ok() { 0 } else { failures + 1 };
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
        if !is_current && keyspace.sync().await.is_err() || failures > 0 {
            host.sleep(PAUSE_MAX).await;
        }
    }
}
