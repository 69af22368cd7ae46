//! Orders the versions of one window so that its events have no cycle. A set of events is a bit mask.

/// The events of a window.
pub const EVENTS_MAX: usize = u128::BITS as usize;

/// The work after which a search gives up, in pairs of versions that it has looked at.
const STEPS_MAX: usize = 4_000_000;

/// A version whose writer is in the window.
#[derive(Clone, Copy)]
pub struct Candidate {
    /// Its place among all versions.
    pub version: usize,
    /// The place of its key.
    pub key: usize,
    /// The event at which its writer took its snapshot.
    pub snapshot: usize,
    /// The event at which its writer committed.
    pub commit: usize,
    /// The snapshots of its readers.
    pub readers: u128,
    /// Whether its order against another version can be wrong.
    pub is_binding: bool,
    /// The commits of the versions that are known to be older.
    pub older: u128,
    /// The commits of those that are known to be newer.
    pub newer: u128,
}

/// A window.
#[derive(Clone)]
pub struct Solver {
    /// The events to which each event leads.
    later: Vec<u128>,
    /// Sorted by key, and then by commit.
    candidates: Vec<Candidate>,
}

/// The state of a window in which nothing more follows. The pairs are places of candidates.
enum State {
    /// All versions are in order.
    Solved,
    /// These two may have either order.
    Open([usize; 2]),
    /// These two close a cycle in either order.
    Conflict([usize; 2]),
}

impl Solver {
    /// `candidates` are sorted by commit.
    pub fn new(later: Vec<u128>, mut candidates: Vec<Candidate>) -> Self {
        candidates.sort_by_key(|candidate| candidate.key);
        Self { later, candidates }
    }

    /// The pairs of versions whose order is forced, the older first, and whether they make a cycle.
    pub fn deduce(mut self) -> (Vec<[usize; 2]>, bool) {
        match self.saturate(&mut 0) {
            State::Conflict(pair) => (self.pairs_with_cycle(pair), true),
            State::Solved | State::Open(_) => (self.pairs(), false),
        }
    }

    /// Tries both orders of the open pairs. Returns pairs that make a cycle if all orders do, and otherwise none; and
    /// whether the search came to its end.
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
                    // A copy counts as work, which bounds the memory too.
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

    /// Orders each pair that has one possible order, until there is none.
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

    /// The candidates of the same key before the one at `place`, the nearest first.
    fn earlier_of_key(&self, place: usize) -> impl Iterator<Item = usize> + use<> {
        let key = self.candidates[place].key;
        (self.candidates.partition_point(|candidate| candidate.key < key)..place).rev()
    }

    fn is_settled(&self, one: usize, other: usize) -> bool {
        let (one, other) = (&self.candidates[one], &self.candidates[other]);
        (one.older | one.newer) & 1 << other.commit != 0 || !(one.is_binding || other.is_binding)
    }

    /// Whether `older` can be older than `newer`. Then its commit comes before the snapshot of the other writer, and
    /// its readers before the commit of that writer.
    fn allows(&self, older: usize, newer: usize) -> bool {
        let (older, newer) = (&self.candidates[older], &self.candidates[newer]);
        self.later[newer.snapshot] & 1 << older.commit == 0 && self.later[newer.commit] & older.readers == 0
    }

    /// Makes `older` older than `newer`. Returns whether an event leads to more events now.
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

    /// The ordered pairs of versions with none between them. The others follow from these.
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

    /// The same with a pair in conflict. It takes the order of its commits, so that the cycle shows the read at fault.
    fn pairs_with_cycle(&self, pair: [usize; 2]) -> Vec<[usize; 2]> {
        let [one, other] = pair.map(|place| &self.candidates[place]);
        let is_reversed = self.later[other.commit] & 1 << one.commit != 0;
        let mut pairs = self.pairs();
        pairs.push(if is_reversed { [other.version, one.version] } else { [one.version, other.version] });
        pairs
    }
}
