//! Draws a plan from a seed. Each kind of fault has its own random generator, so that removing one kind does not change
//! the others. Each seed leaves some kinds out, because frequent faults can hide bugs.

use std::time::Duration;

use matrixkv::{probe, types::Rng};

use super::{Plan, Profile, Quiet, Timed, profile::Frequency};
use crate::{
    fault::{
        BadNames, CONTACT_MARGIN, EMPTY_TIMEOUT, Fault, FaultType, InnerCalls, Isolate, Kill, Kind, Pause, Upkeep,
        WrongAddress, needs_no_link,
    },
    knobs::{Knobs, seeded_rng},
    target::Target,
};

/// How long before a corruption fault no other fault may be active.
const CALM: Duration = Duration::from_secs(6);

/// A program's faults are drawn in rounds of this length, so that long runs have the same fault rate as short ones.
const PROGRAM_ROUND: Duration = Duration::from_secs(20);

/// The fraction of the kinds of faults that a sparse plan keeps.
const SPARSE_KINDS: f64 = 0.25;

impl Kind {
    /// Returns whether a fault of this kind can have any effect in a run with these knobs.
    pub(crate) fn is_possible(&self, knobs: &Knobs) -> bool {
        let fits = match self.name {
            // With a large WAL, no value is ever flushed to the file that this fault corrupts.
            "bit-rot" => knobs.replicas >= 3 && knobs.journal_bytes_max <= 128 << 10,
            "add-replica" => knobs.nodes > knobs.replicas,
            "merge-at" | "merge-and-split" => knobs.shards > 1 || knobs.splits(),
            _ => true,
        };
        fits && (knobs.nodes > 1 || needs_no_link(self.name))
    }
}

impl Plan {
    /// Draws the plan of the knobs' seed for a run of `length`, with the faults of `profile`.
    pub fn draw(knobs: &Knobs, length: Duration, profile: &Profile) -> Self {
        Plan::empty(length).with_drawn_faults(knobs, profile)
    }

    /// Fills this plan, which must have no faults yet, with faults of `profile` up to its healing.
    pub fn with_drawn_faults(self, knobs: &Knobs, profile: &Profile) -> Self {
        let mut plan = self;
        let faulty = plan.draw_liveness(knobs, profile.liveness);
        let until = plan.liveness.as_ref().map_or(plan.heal_at, |liveness| liveness.from);
        // Some seeds keep only a few kinds. With many faults hardly any shard is stable, so the checks would have to
        // let nearly every request fail.
        let mut sparse = seeded_rng(knobs.seed, "sparse faults");
        let kept = if sparse.chance(profile.sparse) { SPARSE_KINDS } else { 1.0 };
        let kinds = Fault::kinds().into_iter().filter(|kind| sparse.chance(kept) && kind.is_possible(knobs));
        let kinds = kinds.filter(|kind| kind.name != InnerCalls::NAME);
        // No voter may be lost before a minority fails permanently, because each group must survive that failure.
        for kind in kinds.filter(|kind| faulty.is_none() || !kind.takes_a_voter) {
            let Some(Frequency { chance, most }) = profile.frequency(kind.name) else { continue };
            let mut rng = seeded_rng(knobs.seed, kind.name);
            if rng.chance(chance) {
                let count = rng.between(1, most);
                plan.faults.extend((0..count).map(|_| draw_timed(&kind, knobs, until, &mut rng)));
            }
        }
        plan.faults.sort_by_key(|timed| timed.at);
        if let Some((node, failing)) = faulty {
            let lasts = plan.heal_at - until;
            plan = plan.fail_for_good(knobs, node, failing, until, lasts);
        }
        plan.keep_survivable(knobs);
        let chance = profile.frequency(InnerCalls::NAME).map_or(0.0, |frequency| frequency.chance);
        if seeded_rng(knobs.seed, "has faults at inner calls").chance(chance) {
            plan = plan.with_inner_calls(knobs, &[]);
        }
        plan
    }

    /// Draws a trial: one fault of `kind`, after the cluster has formed. The second half of the run has no faults.
    pub(crate) fn draw_trial(knobs: &Knobs, length: Duration, profile: &Profile, kind: &str) -> Self {
        let mut plan = Plan { heal_at: length / 2, ..Plan::empty(length) };
        if profile.frequency(kind).is_some() {
            plan = plan.with_drawn_faults(knobs, &profile.only(kind));
        }
        plan.faults.iter_mut().for_each(|timed| timed.at = timed.at.max(length / 6));
        plan
    }

    /// Removes the faults that, combined with others, would break the [rules for plans](super).
    pub(crate) fn keep_survivable(&mut self, knobs: &Knobs) {
        self.keep_health_in_reach();
        self.drop_beside("old-folder", &["empty-folder"]);
        self.keep_names_right();
        self.make_quiet(knobs);
        if knobs.replicas < 3 {
            // Keep these two, because they remove a voter only after its data is safe elsewhere.
            let is_removal = |fault: &Fault| matches!(fault, Fault::RemoveMember(_) | Fault::RemoveStore(_));
            self.faults.retain(|timed| !timed.fault.takes_a_voter() || is_removal(&timed.fault));
        }
        self.keep_majorities();
        self.keep_replicas(knobs);
        self.make_calm_before_corruption();
    }

    /// Adds one fault at inner calls, which enables most sites of `areas` and a quarter of the others. It lasts until
    /// the plan first requires availability or a fault-free period, so all other faults must already be in the plan.
    pub fn with_inner_calls(mut self, knobs: &Knobs, areas: &[probe::Subsystem]) -> Self {
        self.faults.retain(|timed| !matches!(timed.fault, Fault::InnerCalls(_)));
        let until = (self.serving.iter().map(|serving| serving.from))
            .chain(self.liveness.as_ref().map(|liveness| liveness.from))
            .chain(self.quiet(knobs).map(|quiet| quiet.from.saturating_sub(CONTACT_MARGIN)))
            .fold(self.heal_at, Duration::min);
        let mut rng = seeded_rng(knobs.seed, InnerCalls::NAME);
        self.with(Duration::ZERO, InnerCalls::aimed_at(areas, until, knobs, &mut rng))
    }

    /// Draws the plan for a user's program, with faults of `profile` during `lasts`. None of them removes a voter,
    /// because only the simulator's own clients know when a cluster can tolerate that.
    pub fn draw_for_program(knobs: &Knobs, lasts: Duration, profile: &Profile) -> Self {
        let mut plan = Plan { heal_at: lasts, ..Plan::empty(lasts) };
        let starts = (0..).map(|round| (round, PROGRAM_ROUND * round)).take_while(|(_, from)| *from < lasts);
        for (round, from) in starts {
            let seed = seeded_rng(knobs.seed, &format!("round {round}")).nonzero_id();
            // Stretch the length, because a drawn plan has faults only in its first three quarters.
            let length = (lasts - from).min(PROGRAM_ROUND) * 4 / 3;
            let drawn = Plan::draw(&Knobs { seed, ..knobs.clone() }, length, &profile.for_program());
            let harmless = drawn.faults_of(false).filter(|(_, timed)| !timed.fault.takes_a_voter());
            plan.faults.extend(harmless.map(|(_, timed)| timed.later(from)));
        }
        plan
    }

    /// Replaces each leader that a fault targets with a fixed node, because stores other than MatrixKV do not report
    /// their leaders.
    pub fn without_leaders(mut self, nodes: usize) -> Self {
        for Timed { fault, .. } in &mut self.faults {
            let (Fault::Kill(Kill { node, .. })
            | Fault::Pause(Pause { node, .. })
            | Fault::Isolate(Isolate { node, .. })) = fault
            else {
                continue;
            };
            *node = match *node {
                Target::Leader(number) => Target::Node(number as usize % nodes),
                Target::ProphetLeader => Target::Node(0),
                Target::Node(node) => Target::Node(node),
            };
        }
        self
    }

    /// Returns the period after the loss of a data directory in which no other fault may happen, if the plan has one.
    pub fn quiet(&self, knobs: &Knobs) -> Option<Quiet> {
        let loss = self.faults.iter().find(|timed| timed.fault.loses_a_data_dir())?;
        let until = loss.at + EMPTY_TIMEOUT + loss.fault.lasts() + knobs.founding_wait + CONTACT_MARGIN;
        Some(Quiet { from: loss.at, until })
    }

    /// Returns whether a workload may inject faults of its own in addition to this plan's.
    pub(crate) fn allows_more_faults(&self, knobs: &Knobs) -> bool {
        self.quiet(knobs).is_none() && self.liveness.is_none() && !self.is_trial(knobs)
    }

    /// Removes the faults that conflict with rolling maintenance. An administrator who waits for a healthy cluster
    /// needs one that can become healthy, and the cluster guarantees nothing if a second voter is lost during a disk
    /// replacement.
    fn keep_health_in_reach(&mut self) {
        for kind in ["empty-folder", "old-folder", "bit-flip", "lose-majority", "remove-member"] {
            self.drop_beside(kind, Upkeep::NAMES);
        }
        for kind in ["damage", "remove-replica", "new-ports", "wrong-address"] {
            self.drop_beside(kind, &["replace-disks"]);
        }
    }

    /// Removes the faults that could cost a majority. While a replica is corrupt or a node is permanently lost, no
    /// other voter may be lost until the first has been replaced.
    fn keep_majorities(&mut self) {
        let folders = ["empty-folder", "old-folder"];
        self.drop_beside("damage", &[&folders[..], &["remove-replica"]].concat());
        self.drop_beside("bit-flip", &[&folders[..], &["remove-replica", "damage"]].concat());
        // Bit rot relies on the intact copies of each value surviving.
        self.drop_beside(
            "bit-rot",
            &[&folders[..], &["bit-flip", "damage", "lose-majority", "replace-disks"]].concat(),
        );
        // A member that joins does not report new ports until it has data.
        let others = [&folders[..], &["bit-flip", "new-ports"]].concat();
        self.drop_beside("lose-majority", &[&others[..], &["damage"]].concat());
        self.drop_beside("remove-voter", &["damage", "replace-disks", "remove-replica"]);
        for removal in ["remove-member", "remove-store", "remove-voter"] {
            self.drop_beside(removal, &[&others[..], &["lose-majority"]].concat());
        }
    }

    /// Removes the faults of names and addresses where other faults need them correct. The cluster must be able to
    /// contact a node with an empty data directory, and an old copy must find the peers that it knows. An administrator
    /// who gives up nodes must not get responses from other nodes under their names.
    fn keep_names_right(&mut self) {
        for kind in [BadNames::NAMES, WrongAddress::NAMES].concat() {
            self.drop_beside(kind, &["empty-folder", "old-folder"]);
        }
        self.drop_beside("names-swap", &["lose-majority"]);
    }

    /// Removes the changes of `max-replicas` that conflict with other faults. Losing a voter requires a majority
    /// without it, and removing a store requires enough other stores for its replicas.
    fn keep_replicas(&mut self, knobs: &Knobs) {
        let has = |is_meant: fn(&Fault) -> bool| self.faults.iter().any(|timed| is_meant(&timed.fault));
        let bearable =
            match has(|fault| fault.takes_a_voter() || matches!(fault, Fault::BitRot(_))) || self.liveness.is_some() {
                true if has(|fault| matches!(fault, Fault::RemoveStore(_))) => 3..=knobs.nodes - 1,
                true => 3..=knobs.nodes,
                false => 1..=usize::MAX,
            };
        self.faults.retain(|timed| match &timed.fault {
            Fault::Configure(change) => change.replicas().is_none_or(|replicas| bearable.contains(&replicas)),
            _ => true,
        });
    }

    /// Removes the other faults around the last corruption or voter removal. Those wait for a fully replicated cluster,
    /// which they would rarely find while other faults are active.
    fn make_calm_before_corruption(&mut self) {
        let needs_calm = |fault: &Fault| {
            matches!(fault, Fault::Damage(_) | Fault::BitFlip(_) | Fault::BitRot(_) | Fault::RemoveVoter(_))
        };
        let Some(last) = self.faults.iter().rfind(|timed| needs_calm(&timed.fault)).map(|timed| timed.at) else {
            return;
        };
        let (from, until) = (last.saturating_sub(CALM), last + CALM / 2);
        self.faults.retain(|Timed { at, fault, .. }| needs_calm(fault) || *at + fault.lasts() < from || *at > until);
    }

    /// Removes the faults of `kind` if the plan has a fault of one of the `others`.
    fn drop_beside(&mut self, kind: &str, others: &[&str]) {
        if self.faults.iter().any(|timed| others.contains(&timed.fault.name())) {
            self.faults.retain(|timed| timed.fault.name() != kind);
        }
    }

    /// Removes the faults that could still be active in the quiet period, or that would begin in it.
    fn make_quiet(&mut self, knobs: &Knobs) {
        let Some(quiet) = self.quiet(knobs) else { return };
        self.faults.retain(|Timed { at, fault, .. }| {
            let over_before = !fault.waits() && *at + fault.lasts() + CONTACT_MARGIN < quiet.from;
            fault.loses_a_data_dir() || over_before || *at > quiet.until
        });
    }
}

/// Draws a fault of `kind` and its time. Most faults may come at any time, even during bootstrap. Losing a data
/// directory needs a cluster that has formed, and a disaster needs time to wait for its moment.
fn draw_timed(kind: &Kind, knobs: &Knobs, until: Duration, rng: &mut Rng) -> Timed {
    let (earliest, latest) = match kind.name {
        "lose-majority" => (until / 6, until * 2 / 3),
        _ if kind.loses_a_data_dir => (until / 3, until * 2 / 3),
        _ => (Duration::from_millis(500).min(until), until),
    };
    let at = rng.duration(earliest, latest);
    Timed::new(at, kind.draw(knobs, rng))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: Duration = Duration::from_secs(60);

    fn plan(seed: u64) -> (Knobs, Plan) {
        crate::search::scenarios::draw(seed, LENGTH, &Profile::all())
    }

    #[test]
    fn three_hundred_seeds_have_every_kind() {
        let plans: Vec<_> = (0..300).map(|seed| plan(seed).1).collect();
        for Kind { name, .. } in Fault::kinds().into_iter().filter(|kind| !kind.is_for_programs) {
            assert!(plans.iter().any(|plan| plan.faults.iter().any(|timed| timed.fault.name() == name)), "{name}");
        }
    }

    #[test]
    fn faults_of_other_stores_fit_their_nodes() {
        for seed in 0..300 {
            let nodes = 1 + seed as usize % 9;
            let knobs = Knobs::draw_foreign(seed, nodes);
            for profile in [Profile::target(), Profile::all()] {
                let plan = Plan::draw(&knobs, LENGTH, &profile).without_leaders(nodes);
                for Timed { fault, .. } in &plan.faults {
                    assert_eq!(fault.check(&knobs), Ok(()), "seed {seed}: {fault}");
                }
            }
        }
    }

    #[test]
    fn the_liveness_phase_fails_only_a_minority_and_no_voter_is_lost_before() {
        let mut phases = 0;
        for seed in 0..500 {
            let (knobs, plan) = plan(seed);
            let Some(liveness) = &plan.liveness else { continue };
            phases += 1;
            assert_eq!(crate::plan_file::check(&knobs, &plan), Ok(()), "seed {seed}");
            assert!(plan.faults.iter().all(|timed| !timed.fault.takes_a_voter()), "seed {seed}");
            assert!(plan.faults_of(true).next().is_some(), "seed {seed}: no node fails");
            for (_, Timed { fault, .. }) in plan.faults_of(true) {
                let nodes = fault.nodes();
                assert!(nodes.iter().any(|node| liveness.faulty.contains(node)), "seed {seed}: {fault}");
            }
        }
        assert!((10..250).contains(&phases), "{phases} of 500 seeds have the phase");
    }

    #[test]
    fn nothing_else_happens_around_a_lost_folder() {
        for seed in 0..500 {
            let (knobs, plan) = plan(seed);
            let Some(quiet) = plan.quiet(&knobs) else { continue };
            for Timed { at, fault, .. } in &plan.faults {
                let apart = !fault.waits() && *at + fault.lasts() < quiet.from || *at > quiet.until;
                assert!(apart || fault.loses_a_data_dir(), "seed {seed}: {fault} at {at:?} in {quiet:?}");
            }
        }
    }
}
