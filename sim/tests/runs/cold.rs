//! Tests a single store whose data is several times larger than its caches. The tests count the reads that block on the
//! disk, and where they block: in a turn of the store's loop, on a reader thread, or in the flush.

use std::{assert_matches, collections::BTreeMap, time::Duration};

use bytes::Bytes;
use matrixkv::{
    config::Config,
    engine::{Batch, Engine, EngineOptions, ReadBlockingMode, Table, rows_scanned},
    store::{Input, ScanResult, Send, Store, StoreConfig, Ticket},
    types::{
        ClusterVersion, Epoch, Incarnation, Instant, KeyRange, Order, Peer, PeerRole, ReplicaId, Rng, Shard, ShardId,
        StoreId,
    },
    wire::{
        DataReply, DataRequest, Edit, Op, OpResult, OrphanedKeysServedElsewhere, RangeOp, Refusal, RefusalCause,
        ReplicaRemovalNotice, ScanDetail, StoreHeartbeatResponse, Ttl, Write,
    },
};
use matrixkv_sim::{
    env::{SimDisk, Trace},
    search::engine::{path, powered},
};

use crate::engines::{commit, flush_all, open_upgraded, put};

const SHARD: ShardId = ShardId(7);
const KEYS: u64 = 24_000;
/// Size of the simulated page cache, in pages. The tree has about 1,300.
const CACHED_PAGES: usize = 256;

fn sizes() -> EngineOptions {
    EngineOptions {
        cache_bytes: 512 << 10,
        wal_segment_bytes: 256 << 10,
        sorted_run_bytes_max: 512 << 10,
        ..EngineOptions::default()
    }
}

/// Returns the key for `number`, scrambled so that consecutive numbers are not adjacent.
fn key(number: u64) -> Bytes {
    format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)).into()
}

/// Returns the value for `number`. One value in twenty is long.
fn value(number: u64) -> Bytes {
    vec![number as u8; if number.is_multiple_of(20) { 600 } else { 100 }].into()
}

/// The number of pages that some work read from disk, and how often it blocked on those reads.
#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    pages: u64,
    waits_of_turns: u64,
    waits_of_readers: u64,
}

/// Builds a plain scan that returns values.
pub fn scan(range: KeyRange, order: Order, rows_max: u32) -> Op {
    Op::Scan { range, rows_max, bytes_max: u32::MAX, detail: ScanDetail::Values, order, is_verifiable: false }
}

/// Returns a disk with an empty engine file in the format that stores use.
pub fn store_disk() -> SimDisk {
    let disk = powered(1, Trace::new());
    open_upgraded(&disk, &sizes());
    disk
}

pub struct Node {
    pub disk: SimDisk,
    pub engine: Engine,
    store: Store,
    now: Instant,
    cost: Cost,
}

impl Node {
    /// Starts a node on `disk` with empty caches, and ticks until it is elected leader.
    pub fn start(disk: SimDisk, incarnation: u64) -> Node {
        let mut node = Node::open(disk, incarnation, 1, CACHED_PAGES);
        for _ in 0..2 * Config::default().raft.election_timeout_ticks {
            node.settle([Input::Tick]);
        }
        node
    }

    /// Opens a node whose replica is the first of `voters` voters. The others never respond.
    fn open(disk: SimDisk, incarnation: u64, voters: u64, cached_pages: usize) -> Node {
        disk.set_page_cache(cached_pages, Duration::ZERO);
        let engine = Engine::open_with(&disk.mount(), &path(), &sizes()).unwrap();
        let config = StoreConfig::new(&Config::default(), Config::default().cluster);
        let mut store = Store::open(StoreId(1), Incarnation(incarnation), config, Rng::new(1), &engine.view()).unwrap();
        store.enable_readers();
        let mut node = Node { disk, engine, store, now: Instant(1), cost: Cost::default() };
        let peers = (1..=voters).map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter });
        let peers = peers.collect();
        let shard = Shard { id: SHARD, range: KeyRange::all(), epoch: Epoch::FIRST, peers };
        node.settle([Input::StoreHeartbeatResponse(StoreHeartbeatResponse {
            stores: vec![],
            members: vec![],
            shards_to_create: if incarnation == 1 { vec![shard] } else { vec![] },
            recoveries_to_run: vec![],
            lost_quorum_shards: vec![],
            version: ClusterVersion::NEWEST_SUPPORTED,
            target_data_dir_version: ClusterVersion::NEWEST_SUPPORTED,
            settings: Box::new(Config::default().cluster),
        })]);
        node
    }

    fn filled(disk: SimDisk) -> Node {
        let mut node = Node::start(disk, 1);
        let mut numbers: Vec<_> = (0..KEYS).collect();
        numbers.sort_by_key(|number| key(*number));
        for numbers in numbers.chunks(500) {
            node.ask(numbers.iter().map(|number| Op::set(key(*number), value(*number))));
        }
        node
    }

    pub fn restart(self) -> Node {
        let disk = self.disk.clone();
        drop(self);
        Node::start(disk, 2)
    }

    /// Executes `ops`, and returns their results in request order.
    pub fn ask(&mut self, ops: impl IntoIterator<Item = Op>) -> Vec<OpResult> {
        let arrived = self.now;
        let request = |(ticket, op)| {
            let request = DataRequest::new(SHARD, Epoch::FIRST, Duration::from_secs(5), op);
            Input::Request { ticket: Ticket(ticket), arrived, request }
        };
        let requests: Vec<_> = (0..).zip(ops).map(request).collect();
        let count = requests.len();
        let answers = self.settle(requests);
        assert_eq!(answers.len(), count);
        let done = |reply| if let DataReply::Done(answer) = reply { answer } else { panic!("{reply:?}") };
        answers.into_values().map(done).collect()
    }

    /// Feeds `inputs` to the store and drives it as a node would, until it is idle. Read jobs run one at a time, each
    /// followed by a turn.
    pub fn settle(&mut self, inputs: impl IntoIterator<Item = Input>) -> BTreeMap<Ticket, DataReply> {
        let (mut answers, mut jobs) = (BTreeMap::new(), Vec::new());
        inputs.into_iter().for_each(|input| self.store.step(self.now, input));
        while self.store.has_work() || !jobs.is_empty() {
            let mut batch = Batch::new(self.engine.view());
            let before = self.disk.counters();
            let ready = self.store.ready(&mut batch).unwrap();
            let after_turn = self.disk.counters();
            let mut results = Vec::new();
            for send in ready.send_before_commit.into_iter().chain(ready.send_after_commit) {
                match send {
                    Send::RunReadJob(job) => jobs.push(job),
                    Send::RunOffloadedScan(scan) => {
                        let ScanResult::Page(page) = scan.read(ReadBlockingMode::Blocking) else {
                            panic!("no plain page")
                        };
                        answers.insert(scan.ticket, DataReply::Done(page));
                    }
                    Send::Reply { ticket, reply } => drop(answers.insert(ticket, reply)),
                    Send::RequestSplitIds { shard, .. } => {
                        results.push(Input::SplitIdsResponse { shard, ids: Some((ShardId(8), vec![ReplicaId(2)])) });
                    }
                    _ => {}
                }
            }
            results.extend(jobs.pop().map(|job| Input::ReadJobFinished(job.run(Duration::ZERO))));
            let after_job = self.disk.counters();
            self.cost.pages += after_job.pages_read - before.pages_read;
            self.cost.waits_of_turns += after_turn.read_waits - before.read_waits;
            self.cost.waits_of_readers += after_job.read_waits - after_turn.read_waits;
            self.engine.commit(batch).unwrap();
            assert!(self.store.advance().is_empty());
            while self.engine.flush().unwrap() {}
            results.into_iter().for_each(|input| self.store.step(self.now, input));
        }
        answers
    }

    /// Runs `work` and asserts that it reads cold rows, that turns block for at most 2% of its pages, and that readers
    /// block at most once per `pages_per_wait` pages.
    fn check(&mut self, what: &str, pages_per_wait: u64, work: impl FnOnce(&mut Node)) {
        self.disk.set_page_cache(CACHED_PAGES, Duration::ZERO);
        self.cost = Cost::default();
        work(self);
        let Cost { pages, waits_of_turns, waits_of_readers } = self.cost;
        println!("{what}: {:?}", self.cost);
        assert!(pages >= 100, "{what} reads only {pages} pages");
        assert!(50 * waits_of_turns <= pages, "{what}: {:?}", self.cost);
        assert!(pages_per_wait * waits_of_readers <= pages, "{what}: {:?}", self.cost);
    }

    fn rows(&self) -> usize {
        self.engine.view().scan(Table::Data, &[], &[]).unwrap().count()
    }
}

#[test]
fn no_turn_waits_for_cold_rows_and_bulk_work_reads_many_at_once() {
    let mut node = Node::filled(store_disk());
    node.check("gets", 1, |node| {
        for (number, answer) in (0..).zip(node.ask((0..1000).map(|number| Op::get(key(number))))) {
            assert_matches!(answer, OpResult::Found(Some(found), _) if found.value == value(number));
        }
    });
    node.check("puts", 5, |node| {
        for first in (1000..2000).step_by(50) {
            node.ask((first..first + 50).map(|number| Op::set(key(number), value(number))));
        }
    });
    node.check("an export", 5, |node| {
        let (mut next, mut rows) = (Some((Bytes::new(), None)), 0);
        while let Some((from, view)) = next {
            let op = Op::Export { from, view, bytes_max: 256 << 10, wants_ttls: false };
            let [OpResult::Exported(page)] = &node.ask([op])[..] else { panic!("no page") };
            rows += page.rows.len() as u64;
            next = page.next_page_cursor.clone().map(|(from, view)| (from, Some(view)));
        }
        assert_eq!(rows, KEYS);
    });
    node.check("a list", 5, |node| {
        node.ask([Op::Range(Box::new(RangeOp::ListForWatch {
            range: KeyRange::all(),
            rows_max: u32::MAX,
            bytes_max: 512 << 10,
        }))]);
    });
    // A short scan page is read inside a turn, and a long one is offloaded.
    for (rows_max, pages_per_wait) in [(15, 1), (2000, 5)] {
        node.check("a reverse scan", pages_per_wait, |node| {
            let mut keys = Vec::new();
            let mut end = Some(Vec::new());
            while let Some(range) = end.map(|end| KeyRange { start: b"8".to_vec(), end }) {
                let op = scan(range, Order::Descending, rows_max);
                let [OpResult::Rows { rows, next }] = &node.ask([op])[..] else { panic!("no page") };
                keys.extend(rows.iter().map(|(key, _)| key.clone()));
                end = next.as_deref().map(Vec::from);
            }
            assert!(keys.is_sorted_by(|a, b| a > b));
            assert_eq!(keys.len(), (0..KEYS).filter(|number| key(*number)[0] >= b'8').count());
        });
    }
    let before = rows_scanned();
    node.ask([scan(KeyRange::all(), Order::Descending, 10)]);
    let scanned = rows_scanned() - before;
    assert!((10..40).contains(&scanned), "the last ten keys have cost {scanned} rows");
    node.check("a deletion", 5, |node| {
        let range = KeyRange { start: b"c".to_vec(), end: Vec::new() };
        node.ask([Op::Range(Box::new(RangeOp::Delete(range)))]);
    });
    assert!(node.rows() < KEYS as usize * 4 / 5);
    node.check("a split", 5, |node| drop(node.ask([Op::Split { key: "b".into(), pins_boundary: false }])));
    assert_eq!(node.store.find_stats_mismatches(&node.engine.view()).unwrap(), []);
    node.check("the removal of a replica", 5, |node| {
        node.settle([Input::RemovedByProphet(ReplicaRemovalNotice {
            shard: SHARD,
            replica: ReplicaId(1),
            epoch: Epoch::MERGED,
        })]);
        node.settle([Input::OrphanedKeysServedElsewhere(vec![OrphanedKeysServedElsewhere {
            replica: ReplicaId(1),
            range: KeyRange::all(),
        }])]);
    });
    assert!(node.rows() < KEYS as usize / 10);
}

#[test]
fn an_election_reads_only_the_rows_with_locks_and_ttls() {
    const TTLS: u64 = 5;
    // A new file has the plain layout, without an index.
    let mut node = Node::filled(powered(1, Trace::new()));
    let expiring =
        |number| Write { ttl: Ttl::Millis(60_000), ..Write::unconditional(key(number), Edit::Put(value(1))) };
    node.ask((0..TTLS).map(|number| Op::Write(expiring(number))));
    // Write enough other rows to flush the rows with TTLs into the tree.
    for first in (TTLS..KEYS - 500).step_by(500) {
        node.ask((first..first + 500).map(|number| Op::set(key(number), value(number))));
    }
    let node = node.restart();
    let without_index = node.cost.pages;
    node.engine.upgrade_format(&node.disk.mount(), &path()).unwrap();
    while node.engine.is_row_metadata_index_incomplete() {
        node.engine.continue_row_metadata_index_build().unwrap();
    }
    let mut node = node.restart();
    println!("{without_index} pages without the index, and with it {:?}", node.cost);
    assert!(without_index > 500 && node.cost.pages <= 20 + 3 * TTLS, "{without_index} pages, then {:?}", node.cost);

    // No client reads these keys, so they only expire if the leader has loaded their TTLs.
    node.now = node.now + Duration::from_secs(61);
    node.settle([Input::Tick]);
    assert_eq!(node.rows() as u64, KEYS - TTLS);
}

/// The scan for TTLs after an election reads the values of these rows, which total many times the size of one prefetch.
#[test]
fn an_election_does_not_wait_for_the_long_values_of_rows_with_write_ids() {
    const ROWS: u64 = 800;
    let mut node = Node::start(store_disk(), 1);
    let put = |number| {
        let write = Write::unconditional(key(number), Edit::Put(vec![0; 16 << 10].into()));
        Op::Write(Write { ttl: Ttl::Millis(600_000), ..write }.with_deduplication_id(b"id"))
    };
    for first in (0..ROWS).step_by(20) {
        node.ask((first..first + 20).map(put));
    }
    let disk = node.disk.clone();
    drop(node);
    let mut node = Node::open(disk, 2, 1, 16 * CACHED_PAGES);
    for _ in 0..2 * Config::default().raft.election_timeout_ticks {
        node.settle([Input::Tick]);
    }
    assert!(node.cost.pages > 3 * ROWS && node.cost.waits_of_turns < ROWS / 20, "{:?}", node.cost);
}

/// The header of a row with a write id is read from its value. The cache is so small here that prefetching a slice
/// evicts the slice's own first pages, except those of the row that caused the miss.
#[test]
fn a_split_whose_slices_exceed_the_cache_does_not_prefetch_one_for_each_row() {
    const ROWS: u64 = 4000;
    for has_index in [false, true] {
        let mut node = Node::start(powered(1, Trace::new()), 1);
        // Write a row before the upgrade, so that the new index is incomplete until it is built.
        node.ask([Op::set("0".into(), "short".into())]);
        flush_all(&node.engine);
        node.engine.upgrade_format(&node.disk.mount(), &path()).unwrap();
        let put = |number| {
            Op::Write(Write::unconditional(key(number), Edit::Put(vec![0; 1000].into())).with_deduplication_id(b"id"))
        };
        for first in (0..ROWS).step_by(500) {
            node.ask((first..first + 500).map(put));
        }
        while has_index && node.engine.is_row_metadata_index_incomplete() {
            node.engine.continue_row_metadata_index_build().unwrap();
        }
        let mut node = node.restart();
        node.cost = Cost::default();
        node.disk.set_page_cache(16, Duration::ZERO);
        node.ask([Op::Split { key: "f".into(), pins_boundary: false }]);
        assert!((ROWS / 8..8 * ROWS).contains(&node.cost.pages), "{:?}", node.cost);
        assert_eq!(node.store.find_stats_mismatches(&node.engine.view()).unwrap(), []);
    }
}

/// A local read needs no leader, so it can reach a candidate, or a follower in the very turn in which it campaigns.
#[test]
fn a_candidate_refuses_a_local_read_of_a_cold_row_and_stays_in_service() {
    let mut node = Node::open(store_disk(), 1, 3, CACHED_PAGES);
    overwrite(&node.engine, &node.disk, (0..KEYS).collect());
    let mut refused = 0;
    for number in KEYS..KEYS + 10 * Config::default().raft.election_timeout_ticks as u64 {
        let request = DataRequest::new(SHARD, Epoch::FIRST, Duration::from_secs(5), Op::get(key(number)));
        let request = DataRequest { is_stale_local_read: true, ..request };
        let replies = node.settle([Input::Request { ticket: Ticket(0), arrived: node.now, request }, Input::Tick]);
        match &replies[&Ticket(0)] {
            DataReply::Done(OpResult::Found(None, _)) => {}
            DataReply::Refused(Refusal { cause: RefusalCause::NotLeader(_), .. }) => refused += 1,
            reply => panic!("{reply:?}"),
        }
    }
    assert!(refused > 0, "no read was cold");
    assert_eq!(node.store.status().quarantine_reasons, BTreeMap::new());
}

/// Commits and flushes the given keys. Returns the write amplification.
fn overwrite(engine: &Engine, disk: &SimDisk, numbers: Vec<u64>) -> f64 {
    let before = disk.counters().bytes_written;
    for numbers in numbers.chunks(200) {
        commit(engine, Table::Data, numbers.iter().copied().map(key), Some(&[0; 100]));
        while engine.flush().unwrap() {}
    }
    (disk.counters().bytes_written - before) as f64 / (116 * numbers.len()) as f64
}

fn filled_engine(sizes: &EngineOptions) -> (SimDisk, Engine) {
    let disk = powered(1, Trace::new());
    disk.set_page_cache(CACHED_PAGES, Duration::ZERO);
    let engine = open_upgraded(&disk, sizes);
    let mut numbers: Vec<_> = (0..2 * KEYS).collect();
    numbers.sort_by_key(|number| key(*number));
    overwrite(&engine, &disk, numbers);
    (disk, engine)
}

fn some_keys(count: u64, rng: &mut Rng) -> Vec<u64> {
    (0..count).map(|_| rng.below(2 * KEYS)).collect()
}

#[test]
fn a_cold_scan_and_a_cold_flush_wait_for_few_of_their_reads() {
    let (disk, engine) = filled_engine(&sizes());
    let pages_per_wait = |work: &dyn Fn()| {
        let before = disk.counters();
        work();
        let (pages, waits) =
            (disk.counters().pages_read - before.pages_read, disk.counters().read_waits - before.read_waits);
        println!("{pages} pages, {waits} waits");
        assert!(pages > 500);
        pages / waits
    };
    let scan = || assert_eq!(engine.view().scan(Table::Data, &[], &[]).unwrap().flatten().count() as u64, 2 * KEYS);
    assert!(pages_per_wait(&scan) >= 12);
    let rows_backwards = || engine.view().scan_in_order(Order::Descending, Table::Data, &[], &[]).unwrap().flatten();
    assert!(pages_per_wait(&|| assert_eq!(rows_backwards().count() as u64, 2 * KEYS)) >= 12);
    assert!(pages_per_wait(&|| _ = overwrite(&engine, &disk, some_keys(KEYS / 2, &mut Rng::new(1)))) >= 8);
}

#[test]
fn memory_saves_writes_and_a_start_with_less_memory_keeps_all_rows() {
    let small = EngineOptions { wal_segment_bytes: 64 << 10, sorted_run_bytes_max: 128 << 10, ..sizes() };
    let large = EngineOptions { sorted_run_bytes_max: 32 * small.wal_segment_bytes, ..small };
    let [(_, with_little), (disk, with_much)] = [small, large].map(|sizes| {
        let ((disk, engine), mut rng) = (filled_engine(&sizes), Rng::new(1));
        overwrite(&engine, &disk, some_keys(KEYS / 2, &mut rng));
        let written = overwrite(&engine, &disk, some_keys(KEYS / 2, &mut rng));
        commit(&engine, Table::Data, (0..100).map(key), None);
        flush_all(&engine);
        (disk, written)
    });
    println!("{with_little:.1} bytes for a byte, and {with_much:.1} with more memory");
    assert!(2.0 * with_much < with_little);

    let before = disk.counters().bytes_written;
    let engine = Engine::open_with(&disk.mount(), &path(), &small).unwrap();
    assert!(disk.counters().bytes_written - before > 1 << 20, "the deferred rows are written to the tree");
    engine.assert_bookkeeping_matches_files().unwrap();
    assert_eq!(engine.view().scan(Table::Data, &[], &[]).unwrap().flatten().count() as u64, 2 * KEYS - 100);
}

/// The view pins its sorted runs in memory, so concurrent flushes can defer fewer rows.
#[test]
fn a_view_that_is_held_takes_its_part_of_the_memory_for_deferred_rows() {
    let sizes = EngineOptions { wal_segment_bytes: 64 << 10, sorted_run_bytes_max: 1 << 20, ..sizes() };
    let ((disk, engine), mut rng) = (filled_engine(&sizes), Rng::new(1));
    let mut written = || {
        overwrite(&engine, &disk, some_keys(KEYS / 3, &mut rng));
        overwrite(&engine, &disk, some_keys(KEYS / 8, &mut rng))
    };
    let alone = written();
    let _view = engine.view();
    let beside_view = written();
    assert!(beside_view > 1.3 * alone, "{alone:.1} bytes for a byte, and {beside_view:.1} beside a view");
}

/// A Raft entry can be as long as a value, and no memory budget would account for it while a view holds it.
#[test]
fn a_view_keeps_no_long_row_in_memory() {
    const BYTES: usize = 2 << 20;
    let disk = powered(1, Trace::new());
    disk.set_page_cache(CACHED_PAGES, Duration::ZERO);
    let engine = Engine::open_with(&disk.mount(), &path(), &sizes()).unwrap();
    put(&engine, Table::Log, "k", vec![1; BYTES]).unwrap();

    let view = engine.view();
    // Read twice, since a read must not cache the row either.
    for _ in 0..2 {
        let before = disk.counters().pages_read;
        assert_eq!(view.get(Table::Log, b"k").unwrap().unwrap().len(), BYTES);
        assert!(disk.counters().pages_read - before > CACHED_PAGES as u64, "it is read from memory");
    }
}
