//! Orders the versions in one window so that its events, which are snapshots and commits, form no cycle. Sets of events
//! are bit masks.

/// The maximum number of events in a window.
pub const EVENTS_MAX: usize = u128::BITS as usize;

/// The number of version pairs that a search may examine before it gives up.
const STEPS_MAX: usize = 4_000_000;

/// A version whose writer is in the window.
#[derive(Clone, Copy)]
pub struct Candidate {
    /// The version's index among all versions.
    pub version: usize,
    /// The index of its key.
    pub key: usize,
    /// The event at which its writer took its snapshot.
    pub snapshot: usize,
    /// The event at which its writer committed.
    pub commit: usize,
    /// The snapshots of its readers.
    pub readers: u128,
    /// Whether the order of this version relative to another can close a cycle.
    pub is_binding: bool,
    /// The commits of the versions that are known to be older.
    pub older: u128,
    /// The commits of the versions that are known to be newer.
    pub newer: u128,
}

/// The ordering constraints of one window.
#[derive(Clone)]
pub struct Solver {
    /// For each event, the set of events reachable from it.
    later: Vec<u128>,
    /// Sorted by key, and then by commit.
    candidates: Vec<Candidate>,
}

/// The state of a window once nothing more can be deduced. The pairs are indexes of candidates.
enum State {
    /// All versions are ordered.
    Solved,
    /// These two versions may have either order.
    Open([usize; 2]),
    /// These two versions close a cycle in either order.
    Conflict([usize; 2]),
}

impl Solver {
    /// Creates a solver. `candidates` must be sorted by commit.
    pub fn new(later: Vec<u128>, mut candidates: Vec<Candidate>) -> Self {
        candidates.sort_by_key(|candidate| candidate.key);
        Self { later, candidates }
    }

    /// Returns the pairs of versions whose order is forced, the older first, and whether they form a cycle.
    pub fn deduce(mut self) -> (Vec<[usize; 2]>, bool) {
        match self.saturate(&mut 0) {
            State::Conflict(pair) => (self.pairs_with_cycle(pair), true),
            State::Solved | State::Open(_) => (self.pairs(), false),
        }
    }

    /// Tries both orders of every undetermined pair. If all orders have a cycle, returns pairs that form one, and
    /// otherwise no pairs. Also returns whether the search finished within its limit.
    pub fn search(self) -> (Vec<[usize; 2]>, bool) {
        let mut pending = vec![self];
        let mut first_cycle = None;
        let mut steps = 0;
        while let Some(mut window) = pending.pop() {
            match window.saturate(&mut steps) {
                State::Solved => return (Vec::new(), true),
                State::Conflict(pair) => drop(first_cycle.get_or_insert_with(|| window.pairs_with_cycle(pair))),
                State::Open(_) if steps > STEPS_MAX => return (Vec::new(), false),
                State::Open([one, other]) => {
                    // Charge for the copy, so that the step limit also bounds memory.
                    steps += window.later.len() + 8 * window.candidates.len();
                    let mut reversed = window.clone();
                    reversed.order(other, one);
                    window.order(one, other);
                    pending.extend([reversed, window]);
                }
            }
        }
        (first_cycle.unwrap_or_default(), true)
    }

    /// Repeatedly orders every pair that has only one possible order, until nothing changes.
    fn saturate(&mut self, steps: &mut usize) -> State {
        loop {
            let mut state = Some(State::Solved);
            for other in 0..self.candidates.len() {
                for one in self.earlier_of_key(other) {
                    *steps += 1;
                    if self.is_settled(one, other) {
                        continue;
                    }
                    match (self.allows(one, other), self.allows(other, one)) {
                        (false, false) => return State::Conflict([one, other]),
                        (true, true) if matches!(state, Some(State::Solved)) => state = Some(State::Open([one, other])),
                        (true, true) => {}
                        (is_older, _) => {
                            let has_changed = if is_older { self.order(one, other) } else { self.order(other, one) };
                            state = state.filter(|_| !has_changed);
                        }
                    }
                }
            }
            if let Some(state) = state {
                return state;
            }
        }
    }

    /// Returns the candidates of the same key that precede index `place`, the nearest first.
    fn earlier_of_key(&self, place: usize) -> impl Iterator<Item = usize> + use<> {
        let key = self.candidates[place].key;
        (self.candidates.partition_point(|candidate| candidate.key < key)..place).rev()
    }

    fn is_settled(&self, one: usize, other: usize) -> bool {
        let (one, other) = (&self.candidates[one], &self.candidates[other]);
        (one.older | one.newer) & 1 << other.commit != 0 || !(one.is_binding || other.is_binding)
    }

    /// Returns whether `older` can precede `newer`. That requires its commit to precede the snapshot of the newer
    /// writer, and its readers to precede that writer's commit.
    fn allows(&self, older: usize, newer: usize) -> bool {
        let (older, newer) = (&self.candidates[older], &self.candidates[newer]);
        self.later[newer.snapshot] & 1 << older.commit == 0 && self.later[newer.commit] & older.readers == 0
    }

    /// Records that `older` precedes `newer`. Returns whether that made any event newly reachable from another.
    fn order(&mut self, older: usize, newer: usize) -> bool {
        self.candidates[older].newer |= 1 << self.candidates[newer].commit;
        self.candidates[newer].older |= 1 << self.candidates[older].commit;
        let (older, newer) = (self.candidates[older], self.candidates[newer]);
        self.connect(1 << older.commit, newer.snapshot)
            | self.connect(older.readers & !(1 << newer.snapshot), newer.commit)
    }

    /// Adds an edge from each of `sources` to `target`. Returns whether one was new.
    fn connect(&mut self, sources: u128, target: usize) -> bool {
        let mut new = sources;
        while new != 0 && self.later[new.trailing_zeros() as usize] & 1 << target != 0 {
            new &= new - 1;
        }
        if new == 0 {
            return false;
        }
        let reached = self.later[target] | 1 << target;
        for (event, later) in self.later.iter_mut().enumerate() {
            if (*later | 1 << event) & new != 0 {
                *later |= reached;
            }
        }
        true
    }

    /// Returns the ordered pairs of versions that have no version between them. All other pairs follow by transitivity.
    fn pairs(&self) -> Vec<[usize; 2]> {
        let mut pairs = Vec::new();
        for (place, other) in self.candidates.iter().enumerate() {
            for one in self.earlier_of_key(place).map(|one| &self.candidates[one]) {
                for (older, newer) in [(one, other), (other, one)] {
                    if older.newer & 1 << newer.commit != 0 && older.newer & newer.older == 0 {
                        pairs.push([older.version, newer.version]);
                    }
                }
            }
        }
        pairs
    }

    /// Like `pairs`, but adds the conflicting `pair`. It is put in commit order, so that the resulting cycle shows the
    /// offending read.
    fn pairs_with_cycle(&self, pair: [usize; 2]) -> Vec<[usize; 2]> {
        let [one, other] = pair.map(|place| &self.candidates[place]);
        let is_reversed = self.later[other.commit] & 1 << one.commit != 0;
        let mut pairs = self.pairs();
        pairs.push(if is_reversed { [other.version, one.version] } else { [one.version, other.version] });
        pairs
    }
}
