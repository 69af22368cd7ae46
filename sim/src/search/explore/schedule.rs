//! A schedule that is being generated. Each command runs immediately, and the coverage features that it reaches are
//! recorded.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
    time::Duration,
};

use matrixkv::probe;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::mix::{Layout, Mix};
use crate::{
    check::{Feature, Invariant, Violation},
    story::Cluster,
};

/// The engine's probes, which coverage ignores. Stories reuse engines, so these probes depend on the schedules that
/// other jobs have run.
static OF_THE_ENGINE: LazyLock<BTreeSet<&str>> = LazyLock::new(|| {
    let probes = probe::all_probes()
        .into_iter()
        .filter(|probe| matches!(probe.subsystem, probe::Subsystem::Engine | probe::Subsystem::DiskSpace));
    probes.map(|probe| probe.description).collect()
});

/// The commands of a schedule that has run, without the healing, and the settings from which they were drawn.
pub(super) struct Played {
    pub layout: Layout,
    pub mix: Mix,
    pub lines: Vec<String>,
    /// Length of the prefix that was replayed from an earlier schedule.
    pub repeated: usize,
}

/// The kinds of coverage features. Some kinds have far more features than others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FeatureKind {
    /// A probe.
    Probe,
    /// Two probes in the same command or in consecutive commands.
    Probes,
    /// Three consecutive trace events.
    TraceEvents,
    /// The kinds of a held message and of one that is about to arrive at the same store.
    Meeting,
}

/// The coverage features of a schedule, each with the number of commands that it took to reach it.
pub(super) type Features = BTreeMap<(FeatureKind, Feature), usize>;

pub(super) struct Outcome {
    /// The schedule. If there is a violation, its commands include the healing.
    pub played: Played,
    pub violation: Option<Violation>,
    pub is_undecided: bool,
    pub features: Features,
    pub probes: BTreeSet<&'static str>,
}

pub(super) struct Schedule {
    pub cluster: Cluster,
    lines: Vec<String>,
    /// The time after each command.
    ends: Vec<Duration>,
    features: Features,
    probes: BTreeSet<&'static str>,
    /// The probes of the last command that reached any.
    last_probes: Vec<Feature>,
    /// The length of the schedule after that command.
    last_probes_at: usize,
}

impl Schedule {
    pub fn new() -> Schedule {
        probe::start_counting_hits();
        probe::take_hit_counts();
        let (lines, ends, features, probes, last_probes) = Default::default();
        Schedule { cluster: Cluster::default(), lines, ends, features, probes, last_probes, last_probes_at: 0 }
    }

    /// Returns the number of commands so far.
    pub fn len(&self) -> usize {
        self.lines.len()
    }

    /// Runs a command, unless a check has failed.
    pub fn run(&mut self, line: String) {
        if self.cluster.is_violated() {
            return;
        }
        self.cluster.try_command(&line);
        self.lines.push(line);
        self.ends.push(self.cluster.now());
        self.note_probes();
        self.note_meetings();
    }

    /// Returns whether the last command reached a probe.
    pub fn has_just_reached_a_probe(&self) -> bool {
        self.last_probes_at == self.lines.len()
    }

    /// Returns the commands so far.
    pub fn lines(&self) -> &[String] {
        &self.lines
    }

    /// Records a feature for each pair of a held message and an in-flight message to the same store. The feature also
    /// distinguishes whether that store still owes a response.
    fn note_meetings(&mut self) {
        let [held, moving] = [self.cluster.held(), self.cluster.moving()]
            .map(|messages| messages.into_iter().map(|message| (message.to, message.kind)).collect::<BTreeSet<_>>());
        for (to, late) in held {
            for (_, next) in moving.iter().filter(|(other, _)| *other == to) {
                let kinds = [late, *next].map(|kind| kind.map_or(0, |kind| kind as u8));
                let owes_response = to.is_some_and(|to| self.cluster.owes_response(to));
                let feature = xxh3_64_with_seed(&kinds, owes_response.into());
                self.features.entry((FeatureKind::Meeting, feature)).or_insert(self.lines.len());
            }
        }
    }

    fn note_probes(&mut self) {
        let mut reached = probe::take_hit_counts();
        reached.retain(|probe, _| !OF_THE_ENGINE.contains(probe));
        if reached.is_empty() {
            return;
        }
        self.probes.extend(reached.keys());
        let hashes: Vec<_> = reached.keys().map(|probe| xxh3_64_with_seed(probe.as_bytes(), 0)).collect();
        for (probe, hash) in reached.keys().zip(&hashes) {
            self.features.entry((FeatureKind::Probe, *hash)).or_insert(self.lines.len());
            for other in self.last_probes.iter().chain(&hashes) {
                let pair = xxh3_64_with_seed(probe.as_bytes(), *other);
                self.features.entry((FeatureKind::Probes, pair)).or_insert(self.lines.len());
            }
        }
        self.last_probes = hashes;
        self.last_probes_at = self.lines.len();
    }

    /// Heals the cluster, and checks the schedule.
    pub fn finish(mut self, layout: Layout, mix: Mix, repeated: usize, has_bug: bool) -> Outcome {
        let length = self.len();
        self.run("heal".into());
        let Schedule { cluster, mut lines, ends, mut features, probes, .. } = self;
        let verdict = cluster.verdict();
        // With a planted bug, ignore failed assertions: the bug exists to show that the check aimed at it can fail.
        let violation =
            verdict.violations.into_iter().find(|found| !has_bug || found.invariant != Invariant::Assertion);
        if violation.is_none() {
            lines.truncate(length);
        }
        features.extend(verdict.reached.into_iter().map(|(trace_events, at)| {
            ((FeatureKind::TraceEvents, trace_events), ends.partition_point(|end| *end < at) + 1)
        }));
        // Drop features that were reached during healing, because no schedule can continue from there.
        features.retain(|_, commands| *commands <= length);
        Outcome {
            played: Played { layout, mix, lines, repeated },
            violation,
            is_undecided: verdict.is_undecided,
            features,
            probes,
        }
    }
}
