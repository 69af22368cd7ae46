//! Admission of data folders. Here two nodes meet.

mod search;

use std::{collections::VecDeque, time::Duration};

use matrixkv::{
    fencing::{
        Caller, FenceReason, Fencing, FencingDecision, IgnoreReason, LocalDataDir, MessageDisposition, SenderMembership,
    },
    types::{CallId, DataDirVersion, Incarnation, Instant, NodeToken, StoreId},
    wire::{Body, Request, Response},
};

const KNOWN: SenderMembership = SenderMembership { is_removed_or_lost: false, is_known_to_cluster: true };
const STEP: Duration = Duration::from_millis(100);

fn version(incarnation: u64, batch: u64) -> DataDirVersion {
    DataDirVersion { incarnation: Incarnation(incarnation), batch_count: batch }
}

fn caller(id: u64, DataDirVersion { incarnation, batch_count: batch }: DataDirVersion) -> Caller {
    Caller { node: NodeToken(id), store: StoreId(id), incarnation, durable_batch_count: batch }
}

fn folder(id: u64, versions: &[DataDirVersion]) -> LocalDataDir {
    LocalDataDir { node: NodeToken(id), version_history: versions.to_vec(), disown_incarnation: 0 }
}

/// A folder in its first run.
fn fresh(id: u64) -> LocalDataDir {
    folder(id, &[version(1, 0)])
}

/// A folder whose first run has ended with so many batches.
fn restarted(id: u64, batches: u64) -> LocalDataDir {
    folder(id, &[version(1, 0), version(2, batches)])
}

fn alive() -> Body {
    Body::StoreAlive { excluded_shards: Vec::new() }
}

fn request(request: Request) -> Body {
    Body::Request { call: CallId(1), request }
}

/// Judges a message as a node does.
fn receive(
    admission: &mut Fencing,
    now: Instant,
    from: &Caller,
    standing: &SenderMembership,
    body: &Body,
) -> FencingDecision {
    if !standing.is_removed_or_lost && admission.accepts_on_fast_path(from, body) {
        return FencingDecision { disposition: MessageDisposition::Deliver, ..FencingDecision::default() };
    }
    admission.step(now, from, standing, body)
}

struct Node {
    admission: Fencing,
    caller: Caller,
    /// That of the other node.
    standing: SenderMembership,
    now: Instant,
}

impl Node {
    /// Node 1 or 2, which has `saved` a version of the other's folder.
    fn new(own: LocalDataDir, saved: Option<DataDirVersion>, standing: SenderMembership) -> Node {
        let caller = caller(own.node.0, *own.version_history.last().unwrap());
        let data_dirs = saved.into_iter().map(|version| (NodeToken(3 - own.node.0), version)).collect();
        let saved = matrixkv::fencing::SavedFencingState { peer_data_dir_versions: data_dirs, fence_reason: None };
        Node { admission: Fencing::new(own, &saved, None), caller, standing, now: Instant::default() }
    }

    fn receive(&mut self, from: Caller, body: Body) -> FencingDecision {
        receive(&mut self.admission, self.now, &from, &self.standing, &body)
    }

    fn takes(&mut self, from: Caller) -> bool {
        self.receive(from, alive()).disposition == MessageDisposition::Deliver
    }

    /// The caller calls all the time, and no message passes until just after `lasts`.
    fn ignores(&mut self, from: Caller, lasts: Duration) {
        let until = self.now + lasts;
        while self.now <= until {
            assert!(!self.takes(from));
            self.now = self.now + STEP;
        }
    }
}

/// `from` asks as at its start, and both answer each other until nothing is left. Gives the refusals of the two.
fn greet(from: &mut Node, to: &mut Node) -> [Option<FenceReason>; 2] {
    let mut queue = VecDeque::from([(true, request(Request::GetDataDirVersion))]);
    while let Some((is_forth, body)) = queue.pop_front() {
        let judgement = if is_forth { to.receive(from.caller, body) } else { from.receive(to.caller, body) };
        queue.extend(judgement.replies.into_iter().map(|reply| (!is_forth, reply)));
    }
    [from.admission.fence_reason(), to.admission.fence_reason()]
}

#[test]
fn a_restarted_node_is_admitted_and_an_old_copy_exits() {
    for (batches, refusal) in [(512, None), (511, Some(FenceReason::StaleCopy(Incarnation(1))))] {
        let mut witness = Node::new(restarted(1, 9), Some(version(1, 512)), KNOWN);
        let mut returning = Node::new(restarted(2, batches), Some(version(1, 0)), KNOWN);
        // A copy stays one after it has written more than its original.
        returning.caller.durable_batch_count = 10_000;
        assert_eq!(greet(&mut returning, &mut witness), [refusal, None]);
        assert_eq!(
            witness.admission.to_saved_state().peer_data_dir_versions[&NodeToken(2)],
            version(1, 512),
            "greetings move no memory"
        );
        assert_eq!([witness.takes(returning.caller), returning.takes(witness.caller)], [refusal.is_none(); 2]);
    }
}

#[test]
fn admission_needs_no_memory_and_no_address() {
    let stranger = SenderMembership { is_known_to_cluster: false, ..KNOWN };
    for saved in [None, Some(version(1, 512))] {
        let mut node = Node::new(restarted(1, 9), saved, stranger);
        let mut returning = Node::new(restarted(2, 600), None, stranger);
        greet(&mut returning, &mut node);
        assert!(node.takes(returning.caller) && returning.takes(node.caller));
    }
}

#[test]
fn nodes_that_object_to_each_other_say_so_and_save_nothing() {
    let [mut first, mut second] = [1, 2].map(|id| Node::new(restarted(id, 9), Some(version(1, 10)), KNOWN));
    let saved = first.admission.to_saved_state();
    assert_eq!(greet(&mut first, &mut second), [None, None]);
    first.ignores(second.caller, STEP * 50);
    assert_eq!(first.admission.ignored_stores(first.now), [(StoreId(2), IgnoreReason::RejectsOurDataDir)].into());
    assert_eq!(first.admission.to_saved_state(), saved);
    assert!(first.admission.ignored_stores(first.now + STEP * 600).is_empty(), "the other node has stopped");
}

#[test]
fn an_administrator_vouches_for_a_folder() {
    let mut witness = Node::new(fresh(1), Some(version(7 << 32 | 2, 512)), KNOWN);
    let mut original =
        Node::new(LocalDataDir { disown_incarnation: 2, ..folder(2, &[version(1, 0), version(3, 100)]) }, None, KNOWN);
    greet(&mut original, &mut witness);
    assert!(witness.takes(original.caller));
}

#[test]
fn a_store_that_is_gone_gets_a_proof_and_ends_no_other() {
    let mut survivor = Node::new(restarted(1, 9), None, SenderMembership { is_removed_or_lost: true, ..KNOWN });
    let mut lost = Node::new(restarted(2, 9), Some(version(1, 9)), KNOWN);
    survivor.receive(lost.caller, Body::Response { call: CallId(1), response: Response::RequesterDeclaredLost });
    let refusal = Some(FenceReason::RemovedOrDeclaredLost(Incarnation(2)));
    assert_eq!(greet(&mut lost, &mut survivor), [refusal, None]);
    assert_eq!(FenceReason::from_saved(&lost.admission.to_saved_state(), Incarnation(3)), refusal);
    let of_last_release = std::collections::BTreeMap::from([(NodeToken::NONE, DataDirVersion::default())]).into();
    assert_eq!(FenceReason::from_saved(&of_last_release, Incarnation(2)), refusal);
}

#[test]
fn given_up_needs_a_proof() {
    let mut lost = Node::new(fresh(2), Some(version(1, 9)), KNOWN);
    lost.receive(
        caller(1, version(2, 9)),
        Body::Response { call: CallId(1), response: Response::RequesterDeclaredLost },
    );
    assert_eq!(lost.admission.fence_reason(), None);
}

#[test]
fn a_refusal_does_not_strike_a_new_folder_at_the_same_address() {
    for is_gone in [false, true] {
        let mut witness =
            Node::new(fresh(1), Some(version(9, 9)), SenderMembership { is_removed_or_lost: is_gone, ..KNOWN });
        let objection = witness.receive(caller(2, version(2, 0)), alive()).replies.remove(0);
        let mut successor = Node::new(fresh(77), None, KNOWN);
        assert_eq!(successor.receive(witness.caller, objection).disposition, MessageDisposition::Drop);
        assert!(successor.takes(witness.caller));
    }
}

#[test]
fn the_word_of_a_restarted_node_is_no_proof() {
    let mut node = Node::new(fresh(1), None, KNOWN);
    let [first, second] = [version(1, 512), version(2, 600)].map(|it| caller(2, it));
    assert!(node.takes(first) && !node.takes(second));
    node.receive(second, request(Request::RecordDataDirVersion));
    assert!(!node.takes(second));
}
