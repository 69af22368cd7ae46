//! Link policies: how each direction of a link delays, loses and duplicates messages.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::Rng;

use super::address::FIRST_CLIENT;
use crate::rng_for;

/// The latency and fault rates of one direction of a link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Policy {
    /// The minimum and maximum latency of a message that is not late.
    pub latency: (Duration, Duration),
    /// The probability that a message is lost. On a byte stream, this causes a retransmission delay instead.
    pub loss: f64,
    /// The probability that a message arrives twice. Byte streams hide duplicates.
    pub duplicate: f64,
    /// The probability that a message is late, so that later ones overtake it. On a byte stream, a late segment delays
    /// all that follow.
    pub late: f64,
    /// The maximum extra delay of a late message.
    pub late_by: Duration,
}

impl Policy {
    /// A healthy link within one data center.
    pub const GOOD: Policy = Policy {
        latency: (Duration::from_micros(100), Duration::from_micros(500)),
        loss: 0.0,
        duplicate: 0.0,
        late: 0.0,
        late_by: Duration::ZERO,
    };

    /// The link from a machine to itself, which faults never affect.
    const LOOPBACK: Policy = Policy { latency: (Duration::from_micros(10), Duration::from_micros(50)), ..Policy::GOOD };
}

/// The fate of a packet, or of an envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Cut,
    Lost,
    /// Arrives after the delay `after`. If `again` is set, a duplicate arrives after that delay.
    Arrives {
        after: Duration,
        late: bool,
        again: Option<Duration>,
    },
}

/// The fraction of duplicates that may lag far behind the original, and their maximum lag. A long lag lets other events
/// happen between the two copies.
const LAGS: f64 = 0.2;
const LAG_MAX: Duration = Duration::from_secs(1);

/// The initial TCP retransmission timeout, and the maximum number of retransmissions.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);
const RETRANSMISSIONS_MAX: u32 = 6;

/// One direction of a link, as (sender, receiver).
pub(super) type Direction = (usize, usize);

/// The random generators of one direction. Each kind of fault has its own and draws from it for every message, so that
/// changing one fault does not affect the others.
struct Rngs {
    latency: Rng,
    loss: Rng,
    duplicate: Rng,
    late: Rng,
}

/// The policies and partitions of all links.
pub(super) struct Links {
    seed: u64,
    /// The policy of all directions that have none in `policies`.
    pub default_policy: Policy,
    pub policies: BTreeMap<Direction, Policy>,
    /// The directions that are cut, each with the time at which the cut began.
    pub cuts: BTreeMap<Direction, u64>,
    rngs: BTreeMap<Direction, Rngs>,
    pub harms_envelopes: bool,
}

impl Links {
    pub(super) fn new(seed: u64) -> Self {
        let (policies, cuts, rngs) = Default::default();
        Links { seed, default_policy: Policy::GOOD, policies, cuts, rngs, harms_envelopes: false }
    }

    /// Returns whether faults in this direction apply to envelopes instead of the bytes of streams.
    pub(super) fn harms_envelopes(&self, (from, to): Direction) -> bool {
        self.harms_envelopes && from.max(to) < FIRST_CLIENT
    }

    pub(super) fn is_cut(&self, direction: Direction) -> bool {
        self.cuts.contains_key(&direction)
    }

    fn policy(&self, (from, to): Direction) -> Policy {
        match self.policies.get(&(from, to)) {
            _ if from == to => Policy::LOOPBACK,
            Some(policy) => *policy,
            None => self.default_policy,
        }
    }

    fn rngs(&mut self, (from, to): Direction) -> &mut Rngs {
        let seed = self.seed;
        self.rngs.entry((from, to)).or_insert_with(|| {
            let rng = |fault| rng_for(seed, fault, &[from as u64, to as u64]);
            Rngs { latency: rng("latency"), loss: rng("loss"), duplicate: rng("duplicate"), late: rng("late") }
        })
    }

    /// Draws the fate of a packet or envelope that is sent now.
    pub(super) fn fate(&mut self, direction: Direction) -> Fate {
        let (policy, cut) = (self.policy(direction), self.is_cut(direction));
        let rngs = self.rngs(direction);
        let lost = rngs.loss.chance(policy.loss);
        let (late, late_by) = (rngs.late.chance(policy.late), rngs.late.duration(Duration::ZERO, policy.late_by));
        let mut after = rngs.latency.duration(policy.latency.0, policy.latency.1);
        if late {
            after += late_by;
        }
        let duplicated = rngs.duplicate.chance(policy.duplicate);
        let again = duplicated.then(|| {
            let lag = if rngs.duplicate.chance(LAGS) { LAG_MAX } else { policy.latency.1 * 4 };
            after + rngs.duplicate.duration(policy.latency.0, lag.max(policy.latency.0))
        });
        match (cut, lost) {
            (true, _) => Fate::Cut,
            (false, true) => Fate::Lost,
            (false, false) => Fate::Arrives { after, late, again },
        }
    }

    /// Draws the transit time of a stream segment, including retransmissions.
    pub(super) fn travel(&mut self, direction: Direction) -> Duration {
        if self.harms_envelopes(direction) {
            let (shortest, longest) = self.policy(direction).latency;
            return self.rngs(direction).latency.duration(shortest, longest);
        }
        let mut repeated = Duration::ZERO;
        for repeats in 0..RETRANSMISSIONS_MAX {
            match self.fate(direction) {
                Fate::Arrives { after, .. } => return repeated + after,
                Fate::Cut | Fate::Lost => repeated += RETRANSMISSION_TIMEOUT * (1 << repeats),
            }
        }
        repeated
    }

    /// Draws the delay until the next retransmission after a partition that lasted for `cut`. Longer partitions allow
    /// longer delays, because TCP backs off exponentially.
    pub(super) fn retransmission_delay(&mut self, direction: Direction, cut: Duration) -> Duration {
        let longest = (RETRANSMISSION_TIMEOUT * (1 << RETRANSMISSIONS_MAX)).min(RETRANSMISSION_TIMEOUT.max(cut));
        self.rngs(direction).loss.duration(Duration::ZERO, longest)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_link_does_what_its_policy_says() {
        let mut links = Links::new(1);
        let late_by = Duration::from_secs(1);
        links.policies.insert((0, 1), Policy { loss: 0.3, duplicate: 0.2, late: 0.1, late_by, ..Policy::GOOD });
        let fates: Vec<_> = (0..10_000).map(|_| links.fate((0, 1))).collect();
        let count = |what: fn(&Fate) -> bool| fates.iter().filter(|fate| what(fate)).count();
        assert!((2800..3200).contains(&count(|fate| *fate == Fate::Lost)));
        assert!((1250..1550).contains(&count(|fate| matches!(fate, Fate::Arrives { again: Some(_), .. }))));
        assert!((600..800).contains(&count(|fate| matches!(fate, Fate::Arrives { late: true, .. }))));
        assert_matches!(links.fate((1, 0)), Fate::Arrives { late: false, again: None, .. });
    }

    #[test]
    fn a_cut_has_one_direction_and_spares_loopback() {
        let mut links = Links::new(1);
        links.cuts.insert((0, 1), 5);
        assert_eq!(links.fate((0, 1)), Fate::Cut);
        assert_matches!(links.fate((1, 0)), Fate::Arrives { .. });
        links.cuts.clear();
        assert_matches!(links.fate((0, 1)), Fate::Arrives { .. });
    }

    #[test]
    fn faults_do_not_disturb_each_other() {
        let lost = |duplicate: f64| {
            let mut links = Links::new(7);
            links.default_policy = Policy { loss: 0.3, duplicate, ..Policy::GOOD };
            (0..200).map(|_| links.fate((0, 1)) == Fate::Lost).collect::<Vec<_>>()
        };
        assert_eq!(lost(0.0), lost(0.5));
    }
}
