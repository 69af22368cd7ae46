//! The state of all keys, and the effect of a call on it. The steps of a call take effect atomically.

use std::{fmt, time::Duration};

use super::{
    KEYS,
    call::{Action, Call, Claim, Guard, Step},
    key::{Effect, Key, Moment, Version, may_show},
    time::Timing,
};

/// Everything that later responses may depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct State {
    pub keys: [Key; KEYS],
    watches: Vec<Watch>,
    /// For each write with an id, the result of the first attempt that took effect.
    results: Vec<FirstResult>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Watch {
    number: u64,
    slot: usize,
    sent: Duration,
    was_missing: bool,
    is_written: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FirstResult {
    id: u64,
    is_done: bool,
    version: Option<Version>,
}

/// The state after the first steps of a call.
#[derive(Clone, Default)]
struct Progress {
    state: State,
    is_written: [bool; KEYS],
    is_created: [bool; KEYS],
    /// Whether the previous step found its key.
    has_found: bool,
}

impl State {
    /// Returns the state after the key in `slot` expires, if it can have expired by `until`.
    pub fn expired(&self, slot: usize, timing: &Timing, until: Duration) -> Option<State> {
        self.keys[slot].expiry.filter(|expiry| timing.least_left(*expiry, until).is_zero())?;
        let mut state = self.clone();
        (state.keys[slot].value, state.keys[slot].expiry) = (None, None);
        state.count_write(slot);
        Some(state)
    }

    /// Forgets the watches and write ids that no later call can refer to.
    pub fn keep_only(&mut self, is_needed: impl Fn(u64) -> bool) {
        self.watches.retain(|watch| is_needed(watch.number));
        self.results.retain(|result| is_needed(result.id));
    }

    /// Returns the possible states after `call`, if it takes effect by `until`. There are none if this state cannot
    /// explain its response.
    pub fn after(&self, call: &Call, timing: &Timing, until: Duration) -> Vec<State> {
        let mut expiries = call.steps.iter().filter_map(|step| self.keys[step.slot].expiry);
        if expiries.any(|expiry| timing.is_overdue(expiry, call.sent)) {
            return Vec::new();
        }
        let watches = |number| self.watches.iter().filter(move |watch| watch.number == number);
        // A missing key has no version. Only a replica's memory of removals can prove that it did not exist in between.
        let may_abort =
            |watch: &Watch| watch.is_written || watch.was_missing && !timing.knows_removals_since(watch.sent);
        match call.guard {
            Guard::Watch(number) => {
                let (mut state, slot) = (self.clone(), call.steps[0].slot);
                let was_missing = self.keys[slot].value.is_none();
                state.watches.push(Watch { number, slot, sent: call.sent, was_missing, is_written: false });
                vec![state]
            }
            Guard::Aborted(number) => Vec::from_iter(watches(number).any(may_abort).then(|| self.clone())),
            Guard::Exec(Some(number)) if watches(number).any(|watch| watch.is_written) => Vec::new(),
            Guard::Once(id) if self.results.iter().any(|first| first.id == id) => self.after_copy(id, call),
            _ => self.after_steps(&Moment { call, timing, until }),
        }
    }

    /// Applies a retry of a write, which must get the first response again and changes nothing.
    fn after_copy(&self, id: u64, call: &Call) -> Vec<State> {
        let mut state = self.clone();
        let first = state.results.iter_mut().find(|first| first.id == id).expect("the caller has looked");
        let fits = call.steps[0].claims.iter().all(|claim| match claim {
            Claim::Done(is_done) => *is_done == first.is_done,
            Claim::Version(shown) => may_show(first.version.as_mut(), *shown),
            _ => false,
        });
        Vec::from_iter(fits.then_some(state))
    }

    fn after_steps(&self, moment: &Moment) -> Vec<State> {
        let mut paths = vec![Progress { state: self.clone(), ..Progress::default() }];
        for step in &moment.call.steps {
            paths = paths.iter().flat_map(|path| path.after_step(step, moment)).collect();
        }
        for slot in 0..KEYS {
            let mut unchanged = Vec::new();
            for path in paths.iter_mut().filter(|path| path.is_written[slot]) {
                if !path.is_created[slot] && self.may_keep_version(slot, &path.state, moment.call) {
                    unchanged.push(path.clone());
                }
                path.state.count_write(slot);
            }
            paths.extend(unchanged);
        }
        paths.into_iter().filter_map(|path| path.finish(moment.call)).collect()
    }

    /// Returns whether the key may keep its version. Transactions and read-modify-write commands may skip a write that
    /// would leave the key unchanged, unless the key was created and deleted in between.
    fn may_keep_version(&self, slot: usize, after: &State, call: &Call) -> bool {
        let is_put = call.steps.iter().all(|step| matches!(step.action, Action::Put(..)));
        let is_plain = is_put && !matches!(call.guard, Guard::Exec(_));
        let (before, after) = (&self.keys[slot], &after.keys[slot]);
        !is_plain && before.value == after.value && before.expiry.is_some() == after.expiry.is_some()
    }

    fn count_write(&mut self, slot: usize) {
        self.keys[slot].version.is_current = false;
        self.watches.iter_mut().filter(|watch| watch.slot == slot).for_each(|watch| watch.is_written = true);
    }
}

impl Progress {
    fn after_step(&self, Step { slot, action, claims }: &Step, moment: &Moment) -> Vec<Progress> {
        let before = &self.state.keys[*slot];
        let has_found = before.value.is_some();
        let mut paths = Vec::new();
        for (after, effect) in before.act(action, moment) {
            let holds = |claim: &Claim| match claim {
                Claim::ExistsUnlikePrevious => has_found != self.has_found,
                _ => moment.holds(claim, before, &after, effect),
            };
            if claims.iter().all(holds) {
                let (mut path, writes) = (Progress { has_found, ..self.clone() }, effect == Effect::Written);
                path.state.keys[*slot] = after;
                path.is_written[*slot] |= writes;
                path.is_created[*slot] |= writes && !has_found && !matches!(action, Action::Remove(_));
                paths.push(path);
            }
        }
        paths
    }

    /// Returns the state after the whole call, if the versions in its response are consistent with it.
    fn finish(self, call: &Call) -> Option<State> {
        let mut state = self.state;
        for Step { slot, claims, .. } in &call.steps {
            let Key { value, version, .. } = &mut state.keys[*slot];
            for claim in claims {
                if let Claim::Version(shown) = claim
                    && !may_show(value.is_some().then_some(&mut *version), *shown)
                {
                    return None;
                }
            }
            if let Guard::Once(id) = call.guard {
                let version = value.is_some().then_some(*version);
                state.results.push(FirstResult { id, is_done: self.is_written[*slot], version });
            }
        }
        Some(state)
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}]", self.keys.each_ref().map(Key::to_string).join(", "))
    }
}
