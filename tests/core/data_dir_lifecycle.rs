//! All orders of the events of three data folders. The nodes have one shard, and each begins with one kind of disk.
//! At any moment a node may take its next step, crash, meet its damage, or get its data from the others.

use std::{
    assert_matches,
    collections::{BTreeSet, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
    rc::Rc,
    time::Duration,
};

use matrixkv::{
    data_dir_lifecycle::{
        Action, ClusterSurvey, CorruptionMarker, DataDirLifecycle, DataDirState, DataDirStatus, FULL_SCAN_BACKOFF_MAX,
        FileFault, LifecycleEvent, PeerResponse, ReasonToAbandonDataFiles, UnquarantineEvidence,
    },
    env::ReadFault,
    planted::{Bug, CAN_PLANT_BUGS, plant},
    types::{DataDirVersion, Incarnation, Instant, StoreId},
    wire::DiskReport,
};

/// The files that a node has in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Files {
    Good,
    /// They have all data, and the disk fails to read them until that passes.
    Unreadable,
    /// They open, and a page has wrong bytes.
    BadPage,
    /// They have wrong bytes, and do not open.
    BadHeader,
    /// Those of a new store.
    Empty,
}

/// The action that a node is about to perform.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Next {
    Open,
    Idle,
    Wait,
    Recheck,
    Survey,
    Verify,
    SaveMark(CorruptionMarker),
    Unmark,
    GiveUp,
    SetAside,
    Remove,
    Start,
}

#[derive(Clone, Debug)]
struct Node {
    files: Files,
    mark: Option<CorruptionMarker>,
    is_given_up: bool,
    has_files_aside: bool,
    life: DataDirLifecycle,
    next: Next,
    now: Instant,
    /// Whether its store has started in this run.
    is_started: bool,
    has_failed: bool,
    /// The result of a verification that the machine is about to use.
    verified: Option<BTreeSet<StoreId>>,
}

impl Node {
    fn new(files: Files, mark: Option<CorruptionMarker>, is_given_up: bool, has_files_aside: bool) -> Node {
        let (life, now) = (DataDirLifecycle::default(), Instant::default());
        let (next, verified) = (Next::Start, None);
        Node {
            files,
            mark,
            is_given_up,
            has_files_aside,
            life,
            next,
            now,
            is_started: false,
            has_failed: false,
            verified,
        }
    }

    fn crashed(&self) -> Node {
        Node::new(self.files, self.mark.clone(), self.is_given_up, self.has_files_aside)
    }

    fn after(mut self, event: LifecycleEvent) -> Node {
        // A step may be late by any time, so a backoff rules no order out.
        self.now = self.now + FULL_SCAN_BACKOFF_MAX + Duration::from_secs(1);
        self.verified =
            if let LifecycleEvent::StoresVerified(Ok(stores)) = &event { Some(stores.clone()) } else { None };
        let local = DataDirStatus {
            is_abandoned: self.is_given_up,
            has_peers_file: true,
            has_quarantined_files: self.has_files_aside,
            has_failed_engine: self.has_failed,
            // With space to spare, a node removes files in fewer situations.
            is_short_of_space: true,
        };
        self.next = match self.life.step(self.now, event, &local) {
            // No other node can tell that this one waits for its store.
            Action::AwaitStore => return Node { is_started: true, ..self }.after(LifecycleEvent::ActionCompleted),
            Action::Exit(_) => return self.crashed(),
            Action::OpenEngines => Next::Open,
            Action::Idle => Next::Idle,
            Action::WaitPollInterval | Action::Sleep(_) => Next::Wait,
            Action::RecheckDataFiles { .. } => Next::Recheck,
            Action::SurveyClusterHealth => Next::Survey,
            Action::VerifyAllStores => Next::Verify,
            Action::SaveMarker(mark) => Next::SaveMark(mark),
            Action::ClearCorruptionMarker(_) => Next::Unmark,
            Action::AbandonFiles(_) => Next::GiveUp,
            Action::QuarantineFiles(_) => Next::SetAside,
            Action::RemoveQuarantinedFiles(_) => Next::Remove,
        };
        self
    }

    fn fault(&self) -> Option<ReadFault> {
        match self.files {
            Files::Good | Files::Empty => None,
            Files::Unreadable => Some(ReadFault::Unreadable),
            Files::BadPage | Files::BadHeader => Some(ReadFault::WrongBytes),
        }
    }

    /// Whether its files count for a majority, now or after a start.
    fn has_replica(&self) -> bool {
        !self.is_given_up && !matches!(self.files, Files::Empty | Files::BadHeader)
    }

    fn has_good_copy(&self) -> bool {
        self.has_replica() && self.files != Files::BadPage
    }

    fn serves(&self) -> bool {
        self.is_started && !self.has_failed && self.has_replica()
    }

    /// Equal for two nodes that can do the same. The tries before a restart do not count, since a node can crash at any
    /// time anyway.
    fn fingerprint(&self) -> u64 {
        let state = match self.life.state() {
            DataDirState::PreparingToAbandon(ReasonToAbandonDataFiles::EngineFailed { .. }, phase) => {
                DataDirState::PreparingToAbandon(ReasonToAbandonDataFiles::EngineFailed { attempts_left: 0 }, phase)
            }
            state => state,
        };
        let mut hasher = DefaultHasher::new();
        (state, self.files, self.mark.is_some(), self.is_given_up, self.has_files_aside).hash(&mut hasher);
        (std::mem::discriminant(&self.next), self.is_started, self.has_failed, &self.verified).hash(&mut hasher);
        hasher.finish()
    }
}

fn line(fault: ReadFault) -> FileFault {
    FileFault { message: String::new(), kind: fault, is_block_zeroed: false, shard: None }
}

#[derive(Clone, Debug)]
struct Cluster {
    nodes: [Rc<Node>; 3],
    was_recovered: bool,
}

/// How often the interesting actions were performed.
#[derive(Debug, Default)]
struct Counts {
    good_copies_given_up: usize,
    removed: usize,
    kept: usize,
}

impl Cluster {
    fn others(&self, own: usize) -> impl Iterator<Item = (StoreId, &Node)> {
        self.stores().filter(move |(store, _)| store.0 != own as u64 + 1)
    }

    fn stores(&self) -> impl Iterator<Item = (StoreId, &Node)> {
        (1..).map(StoreId).zip(self.nodes.iter().map(|node| &**node))
    }

    fn survey(&self, own: usize) -> ClusterSurvey {
        let report = |(store, node): (StoreId, &Node)| {
            let report = node.life.report();
            DiskReport {
                store,
                corrupt_file: report.corrupt_file,
                is_quarantine_pending: report.is_leaving,
                ..DiskReport::default()
            }
        };
        let serving = self.nodes.iter().filter(|node| node.serves()).count();
        ClusterSurvey {
            quorum_loss_reason: self.others(own).any(|(_, node)| !node.serves()).then(String::new),
            peer_disk_reports: self.others(own).filter(|(_, node)| node.is_started).map(report).collect(),
            is_cluster_healthy: serving == 3 && self.nodes.iter().all(|node| node.life.corruption_marker().is_none()),
            serves_all_keys: serving >= 2,
            was_recovered: self.was_recovered,
            ..ClusterSurvey::default()
        }
    }

    /// As the real one, it passes over silent stores and those that know of a damaged file.
    fn verify(&self) -> Result<BTreeSet<StoreId>, matrixkv::Rejection> {
        let asked = self.stores().filter(|(_, node)| node.is_started && node.life.corruption_marker().is_none());
        asked
            .map(|(store, node)| if node.fault().is_none() { Ok(store) } else { Err("a file is corrupt".into()) })
            .collect()
    }

    /// The node `own` after its next action, with each result that this can have.
    fn perform(&self, own: usize, counts: &mut Counts) -> Vec<Node> {
        let mut node = Node::clone(&self.nodes[own]);
        match node.next.clone() {
            Next::Idle => return Vec::new(),
            Next::Start | Next::Wait => {}
            Next::Open => return Cluster::open(node),
            Next::Recheck => return vec![node.clone().after(LifecycleEvent::DataFilesRechecked(node.fault()))],
            Next::Survey => return vec![node.after(LifecycleEvent::ClusterHealthSurveyed(self.survey(own)))],
            Next::Verify => return vec![node.after(LifecycleEvent::StoresVerified(self.verify()))],
            Next::SaveMark(mark) => node.mark = Some(mark),
            Next::Unmark => node.mark = None,
            Next::GiveUp => {
                if node.has_good_copy() {
                    assert!(self.others(own).any(|(_, other)| other.has_good_copy()), "the last good copy is given up");
                    counts.good_copies_given_up += 1;
                }
                let keeps_majority = self.others(own).all(|(_, other)| other.has_replica());
                assert!(keeps_majority || !node.has_replica(), "a replica is given up that the majority needs");
                node.is_given_up = true;
            }
            Next::SetAside => {
                (node.files, node.mark, node.is_given_up, node.has_files_aside) = (Files::Empty, None, false, true);
            }
            Next::Remove => {
                assert!(!self.was_recovered, "files are removed that may have writes which a recovery has lost");
                assert!(self.nodes.iter().any(|node| node.has_good_copy()), "files are removed beside no good copy");
                node.has_files_aside = false;
                counts.removed += 1;
            }
        }
        vec![node.after(LifecycleEvent::ActionCompleted)]
    }

    fn open(node: Node) -> Vec<Node> {
        let mut results = Vec::new();
        if node.files != Files::BadHeader {
            results.push(node.clone().after(LifecycleEvent::EnginesOpened(node.mark.clone())));
        }
        if matches!(node.files, Files::BadHeader | Files::Unreadable) {
            let (fault, mut node) = (node.fault().unwrap(), node);
            // No other node can tell these tries apart.
            while matches!(node.life.state(), DataDirState::Opening { .. }) {
                let is_waiting = node.next == Next::Wait;
                node = node.after(if is_waiting {
                    LifecycleEvent::ActionCompleted
                } else {
                    LifecycleEvent::OpenFailed { fault, message: String::new() }
                });
            }
            results.push(node);
        }
        results
    }

    /// All that can happen to the node `own` next.
    fn changes_of(&self, own: usize, counts: &mut Counts) -> Vec<Node> {
        let node = &*self.nodes[own];
        let mut changes = self.perform(own, counts);
        changes.push(node.crashed());
        let changes_files = matches!(node.next, Next::Unmark | Next::GiveUp | Next::Remove);
        if let Some(fault) = node.fault().filter(|_| node.is_started && !node.has_failed && !changes_files) {
            let failed = LifecycleEvent::ReadFailed { fault, message: String::new(), line: line(fault) };
            changes.push(Node { has_failed: true, ..node.clone() }.after(failed));
        }
        let has_source = self.others(own).all(|(_, other)| other.serves())
            && self.others(own).any(|(_, other)| other.files == Files::Good);
        if node.files == Files::Unreadable || node.files == Files::Empty && node.is_started && has_source {
            changes.push(Node { files: Files::Good, ..node.clone() });
        }
        changes
    }

    fn successors(&self, counts: &mut Counts) -> Vec<Cluster> {
        let mut successors = Vec::new();
        for own in 0..3 {
            for node in self.changes_of(own, counts) {
                counts.kept += usize::from(node.life.state() == DataDirState::KeepingQuarantinedFiles);
                let mut next = self.clone();
                next.nodes[own] = Rc::new(node);
                successors.push(next);
            }
        }
        // `ctl recover` lets the shard go on with the new stores.
        if self.nodes.iter().filter(|node| node.files == Files::Empty && node.is_started).count() >= 2 {
            let fill = |node: &Rc<Node>| match node.files {
                Files::Empty => Rc::new(Node { files: Files::Good, ..Node::clone(node) }),
                _ => node.clone(),
            };
            successors.push(Cluster { nodes: self.nodes.each_ref().map(fill), was_recovered: true });
        }
        successors
    }
}

/// Visits each state that three nodes can reach from any disks.
fn enumerate() -> Counts {
    let kinds = [Files::Good, Files::Unreadable, Files::BadPage, Files::BadHeader];
    let node = |files| {
        // Two runs have ended with read errors already, so the next one counts as damage.
        let mark =
            (files == Files::Unreadable).then(|| [(); 2].map(|()| line(ReadFault::Unreadable)).into_iter().collect());
        Rc::new(Node::new(files, mark, false, false))
    };
    let (mut queue, mut seen, mut counts) = (VecDeque::new(), BTreeSet::new(), Counts::default());
    for first in 0..kinds.len() {
        for second in first..kinds.len() {
            for third in second..kinds.len() {
                let nodes = [first, second, third].map(|kind| node(kinds[kind]));
                queue.push_back(Cluster { nodes, was_recovered: false });
            }
        }
    }
    while let Some(cluster) = queue.pop_front() {
        for next in cluster.successors(&mut counts) {
            if seen.insert((next.nodes.each_ref().map(|node| node.fingerprint()), next.was_recovered)) {
                queue.push_back(next);
            }
        }
    }
    counts
}

#[test]
fn the_last_good_copy_is_never_given_up() {
    let counts = enumerate();
    assert!(counts.good_copies_given_up > 0 && counts.removed > 0 && counts.kept > 0, "{counts:?}");
}

/// The enumeration has only nodes with peers.
#[test]
fn a_node_without_peers_keeps_files_that_do_not_open() {
    let (mut life, now, alone) = (DataDirLifecycle::default(), Instant::default(), DataDirStatus::default());
    assert_matches!(life.step(now, LifecycleEvent::ActionCompleted, &alone), Action::OpenEngines);
    let action =
        life.step(now, LifecycleEvent::OpenFailed { fault: ReadFault::WrongBytes, message: String::new() }, &alone);
    assert_matches!(action, Action::Exit(_));
}

#[test]
fn files_are_taken_back_only_on_evidence() {
    crate::planted::fails_only_with(Bug::ReuseQuarantinedFilesUnchecked, || {
        let mut life = DataDirLifecycle::default();
        life.step(Instant::default(), LifecycleEvent::ActionCompleted, &DataDirStatus::default());
        let version = |run, batch| DataDirVersion { incarnation: Incarnation(run), batch_count: batch };
        let with = |testimony| UnquarantineEvidence {
            data_dir_version_history: vec![version(1, 0), version(2, 10)],
            peer_responses: vec![
                ("node2".into(), PeerResponse::LastSeenDataDirVersion(None)),
                ("node3".into(), testimony),
            ],
            ..UnquarantineEvidence::default()
        };
        for testimony in [PeerResponse::Stopped, PeerResponse::LastSeenDataDirVersion(Some(version(1, 10)))] {
            assert_eq!(life.authorize_unquarantine(7, &with(testimony)).unwrap().file_set_number, 7);
        }
        for (inquiry, why) in [
            (UnquarantineEvidence::default(), "none can be asked"),
            (UnquarantineEvidence { is_store_lost_or_removed: true, ..with(PeerResponse::Stopped) }, "was given up"),
            (
                UnquarantineEvidence {
                    replacement_node_description: Some("store-9".into()),
                    ..with(PeerResponse::Stopped)
                },
                "store-9 has taken the place",
            ),
            (with(PeerResponse::Unreachable), "--stopped node3"),
            (with(PeerResponse::Pending), "node3 does not confirm"),
            (with(PeerResponse::LastSeenDataDirVersion(Some(version(1, 11)))), "node3 does not confirm"),
        ] {
            let refusal = life.authorize_unquarantine(7, &inquiry).unwrap_err().to_string();
            assert!(refusal.contains(why), "{refusal}");
        }
    });
}

#[test]
fn the_enumeration_finds_the_reversals_of_the_rules() {
    if !CAN_PLANT_BUGS {
        return;
    }
    for bug in [Bug::QuarantineWithoutSafetyCheck, Bug::TreatReadErrorAsCorruption, Bug::RemoveFilesAfterRecovery] {
        plant(Some(bug));
        let result = std::panic::catch_unwind(enumerate);
        plant(None);
        assert!(result.is_err(), "{} is not noticed", bug.name());
    }
}
