//! One raft group comes back from snapshots of different moments. Runs are deterministic, so the snapshot of a replica
//! is its disk in a run that has stopped earlier.

use std::{collections::BTreeSet, path::Path};

use matrixkv::{
    config::Config,
    engine::{Batch, Engine},
    env::MemoryDisk,
    raft::{Group, GroupConfig},
    shard::KvMachine,
    types::{Epoch, Incarnation, Instant, KeyRange, Peer, PeerRole, ReplicaId, Rng, Shard, ShardId, StoreId},
    wire::RaftMessage,
};

const SHARD: ShardId = ShardId(9);

struct Cluster {
    disks: Vec<Engine>,
    groups: Vec<Group<KvMachine>>,
    /// The replica that gets no messages.
    away: Option<usize>,
    /// All messages that have arrived.
    delivered: Vec<RaftMessage>,
    answered_reads: usize,
}

impl Cluster {
    /// Logs keep so many applied entries.
    fn open(disks: Vec<Engine>, incarnation: u64, kept: u64) -> Cluster {
        let config = GroupConfig {
            compact_threshold: kept,
            replicated_entries_to_keep: kept,
            broadcasts_commit: true,
            ..GroupConfig::new(&Config::default())
        };
        let open = |disk: &Engine| {
            Group::open(SHARD, Incarnation(incarnation), config.clone(), Rng::new(1), 0, &disk.view()).unwrap()
        };
        Cluster {
            groups: disks.iter().map(open).collect(),
            disks,
            away: None,
            delivered: Vec::new(),
            answered_reads: 0,
        }
    }

    /// Three replicas after so many elections, each of which has added an entry.
    fn after(elections: usize, kept: u64) -> Cluster {
        let peers: Vec<_> =
            (1..=3).map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter }).collect();
        let machine = KvMachine::new(
            Shard { id: SHARD, range: KeyRange::all(), epoch: Epoch::FIRST, peers: peers.clone() },
            Default::default(),
        );
        let disks = peers.iter().map(|peer| {
            let disk = Engine::open(&MemoryDisk::default(), Path::new("/data/store.redb")).unwrap();
            let mut batch = Batch::new(disk.view());
            Group::write_initial_state(SHARD, peer.replica, &peers, &machine, &mut batch).unwrap();
            disk.commit(batch).unwrap();
            disk
        });
        let mut cluster = Cluster::open(disks.collect(), 1, kept);
        cluster.elect(elections);
        cluster
    }

    /// The first two replicas lead in turns.
    fn elect(&mut self, times: usize) {
        for _ in 0..times {
            match self.groups.iter().position(Group::is_leader) {
                Some(leader) => self.groups[leader].transfer_leadership(ReplicaId(2 - leader as u64)),
                None => self.groups[0].campaign(),
            }
            self.settle();
        }
    }

    fn heartbeat(&mut self) {
        for tick in 1..=2 * Config::default().raft.heartbeat_ticks as u64 {
            let leader = self.groups.iter_mut().find(|group| group.is_leader()).unwrap();
            leader.tick(Instant::default(), tick, &BTreeSet::new());
            self.settle();
        }
    }

    fn settle(&mut self) {
        while let Some(at) = self.groups.iter().position(Group::has_work) {
            let mut batch = Batch::new(self.disks[at].view());
            let ready = self.groups[at].ready(&mut batch).unwrap();
            self.disks[at].commit(batch).unwrap();
            self.answered_reads += ready.ready_reads.len();
            for sent in [ready.send_before_commit, ready.send_after_commit, self.groups[at].advance()].concat() {
                self.deliver(sent.message);
            }
        }
    }

    fn deliver(&mut self, message: RaftMessage) {
        let to = message.to.replica.0 as usize - 1;
        if self.away != Some(to) {
            self.delivered.push(message.clone());
            self.groups[to].step(message);
        }
    }
}

/// The two older snapshots hold their own elections, and then the newest one starts. It compacts its log or not.
#[test]
fn the_newest_snapshot_finds_its_fork_and_answers_no_read() {
    for kept in [1000, 1] {
        for elections in [1, 3, 10, 20] {
            let mut disks = Cluster::after(2, 1000).disks;
            disks[2] = Cluster::after(12, kept).disks.remove(2);
            let mut cluster = Cluster::open(disks, 2, 1000);
            let log_end = cluster.groups[2].last_log_position();
            cluster.away = Some(2);
            cluster.elect(elections);
            cluster.away = None;
            cluster.heartbeat();
            let _ = cluster.groups[2].queue_linearizable_read(1, true);
            cluster.settle();
            let forked: Vec<_> = cluster.groups.iter().map(|group| group.log_divergence().is_some()).collect();
            assert_eq!(forked, [false, false, true], "after {elections} elections, keeping {kept} entries");
            assert_eq!((cluster.answered_reads, cluster.groups[2].last_log_position()), (0, log_end));
        }
    }
}

#[test]
fn late_appends_show_no_fork() {
    for kept in [1000, 1] {
        let first_run = Cluster::after(6, kept);
        let mut cluster = Cluster::open(first_run.disks, 2, kept);
        cluster.elect(6);
        for message in [first_run.delivered, cluster.delivered.clone()].concat() {
            cluster.deliver(message);
            cluster.settle();
        }
        assert!(cluster.groups.iter().all(|group| group.log_divergence().is_none()));
        cluster.groups[2].queue_linearizable_read(1, true).unwrap();
        cluster.settle();
        assert_eq!(cluster.answered_reads, 1);
    }
}

#[test]
fn only_the_first_campaign_after_a_start_skips_terms() {
    let mut cluster = Cluster::open(Cluster::after(1, 1000).disks, 2, 1000);
    let before = cluster.groups[0].leader_and_term().1;
    cluster.elect(3);
    assert_eq!(cluster.groups[0].leader_and_term().1, before + 1024 + 2);
}
