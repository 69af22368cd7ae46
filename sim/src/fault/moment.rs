//! Faults that wait for a moment that a trace event reports, such as the proposal of a split.

use std::time::Duration;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};

use super::{
    Access, ArmedCrash, DiskError, DiskStall, Drawn, FaultType, Injected, Isolate, Kill, Pause, PowerLoss, ReadErrors,
    Restart, Site, draw_span, pick, skip,
};
use crate::{
    check::Moment,
    env::pause,
    knobs::{Knobs, seeded_rng},
    show, span,
    target::Target,
    world::World,
};

/// The fault to inject into a node when the awaited moment comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
pub enum NodeFault {
    /// Its process dies.
    #[strum(to_string = "kill")]
    Kill,
    /// It loses power.
    #[strum(to_string = "power loss")]
    PowerLoss,
    /// It stands still.
    #[strum(to_string = "pause")]
    Pause,
    /// It and the others do not hear each other.
    #[strum(to_string = "cut off")]
    Isolate,
    /// Its disk stands still.
    #[strum(to_string = "disk stall")]
    DiskStall,
    /// It hears no other node, and is heard.
    #[strum(to_string = "deaf")]
    Deaf,
    /// It loses power inside this one of its next disk operations.
    #[strum(to_string = "power loss inside a disk operation")]
    ArmedCrash(u64),
    /// Its next sync fails.
    #[strum(to_string = "failed sync")]
    SyncError,
    /// Its next read fails, once.
    #[strum(to_string = "read error")]
    ReadError,
    /// It stays sound, and all clients ask at once.
    #[strum(to_string = "rush of clients")]
    Rush,
    /// It is asked to stop.
    #[strum(to_string = "stop")]
    Stop,
    /// Its requests arrive, and their answers are lost with its connections. That takes only a moment.
    #[strum(to_string = "lost answer")]
    LostAnswer,
}

/// The number of back-to-back requests that clients send in a rush.
const RUSH_REQUESTS: u64 = 30;

impl NodeFault {
    /// Injects this fault into the node with this `number`.
    pub(super) async fn inflict(self, site: &Site<World>, number: usize, lasts: Duration) -> Injected {
        let node = Target::Node(number);
        match self {
            NodeFault::Kill => Kill { node, down: lasts }.simulate(site).await,
            NodeFault::PowerLoss => PowerLoss { node, down: lasts }.simulate(site).await,
            NodeFault::Pause => Pause { node, lasts }.simulate(site).await,
            NodeFault::Isolate => Isolate { node, lasts }.simulate(site).await,
            NodeFault::DiskStall => DiskStall { node, lasts }.simulate(site).await,
            NodeFault::Deaf => site.deafen(number, lasts).await,
            NodeFault::ArmedCrash(operation) => ArmedCrash { node, operation, down: lasts }.simulate(site).await,
            NodeFault::SyncError => {
                DiskError { node, on: Access::Sync, operation: 1, down: lasts }.simulate(site).await
            }
            NodeFault::ReadError => {
                ReadErrors { nodes: vec![number], at_start: false, after: 0, errors: 1 }.simulate(site).await
            }
            NodeFault::Stop => Restart { node, down: lasts }.simulate(site).await,
            NodeFault::LostAnswer => site.lose_responses(number).await,
            NodeFault::Rush => {
                site.cluster.burst(RUSH_REQUESTS);
                site.report(Duration::ZERO, &format!("all clients ask at once, beside node{number}"));
                Ok(())
            }
        }
    }
}

/// Waits for the next occurrence of a moment, then injects a fault into a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AtMoment {
    /// Which.
    pub moment: Moment,
    /// How long after it.
    #[serde(with = "span")]
    pub delay: Duration,
    /// The node that is harmed, if it is not the one at which the moment comes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub victim: Option<Target>,
    /// The harm.
    pub harm: NodeFault,
    /// How long it lasts.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl AtMoment {
    /// Draws a fault that strikes within about one commit or message after the moment. Half of these faults last about
    /// as long as an election, so that some groups have a new leader when the fault ends and others do not.
    fn draw_any(knobs: &Knobs, rng: &mut Rng) -> Self {
        let moment = pick(rng, &[Moment::Proposed, Moment::Applied, Moment::Receiving, Moment::Installing]);
        let moment = if rng.chance(0.1) { Moment::Voted } else { moment };
        let moment = match moment {
            _ if !knobs.has_transactions() || seeded_rng(knobs.seed, "faults at holds").chance(0.6) => moment,
            Moment::Proposed | Moment::Receiving => Moment::Held,
            _ => Moment::Settled,
        };
        let moment = match knobs.merges() && rng.chance(0.5) {
            true => pick(rng, &[Moment::Frozen, Moment::Absorbing, Moment::Merged]),
            false => moment,
        };
        let harms = [
            NodeFault::Kill,
            NodeFault::PowerLoss,
            NodeFault::Pause,
            NodeFault::Isolate,
            NodeFault::DiskStall,
            NodeFault::DiskStall,
        ];
        let harm = pick(rng, &harms);
        let delay = draw_soon(rng, 7);
        let about_an_election = knobs.election_timeout() * rng.between(10, 20) as u32 / 10;
        let lasts = if rng.chance(0.5) { about_an_election } else { draw_span(rng, 100, 6000) };
        AtMoment { moment, delay, victim: None, harm, lasts }
    }
}

impl FaultType for AtMoment {
    const NAMES: &'static [&'static str] = &["at-moment", "at-vote", "at-transfer", "at-chunk"];
    const WAITS: bool = true;

    fn name(&self) -> &'static str {
        match self.moment {
            Moment::Voting => "at-vote",
            Moment::Transferring => "at-transfer",
            Moment::ReceivingMore | Moment::Sending => "at-chunk",
            _ => "at-moment",
        }
    }

    fn draw(name: &str, Drawn { down, lasts, .. }: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        let (moment, harm, delay, lasts) = match name {
            // A commit writes a record, syncs it, and writes the WAL's header. Later operations belong to the next one.
            "at-vote" => (Moment::Voting, NodeFault::ArmedCrash(rng.between(1, 4)), Duration::ZERO, down),
            // Often block the old leader's incoming messages, so that it does not learn of the new leader.
            "at-transfer" => {
                let harm = pick(
                    rng,
                    &[
                        NodeFault::Deaf,
                        NodeFault::Deaf,
                        NodeFault::Deaf,
                        NodeFault::Isolate,
                        NodeFault::Pause,
                        NodeFault::Kill,
                    ],
                );
                (Moment::Transferring, harm, draw_soon(rng, 5), lasts)
            }
            // Strike the sender, so that leadership changes while the follower has only part of the snapshot.
            "at-chunk" if seeded_rng(knobs.seed, "faults at senders").chance(0.4) => (
                Moment::Sending,
                pick(rng, &[NodeFault::Kill, NodeFault::Pause, NodeFault::Isolate, NodeFault::Stop]),
                Duration::ZERO,
                down,
            ),
            // The receiver's next disk operations stage the remaining chunks, and then install the rows slice by slice.
            "at-chunk" => (Moment::ReceivingMore, NodeFault::ArmedCrash(rng.between(1, 12)), Duration::ZERO, down),
            _ => return AtMoment::draw_any(knobs, rng),
        };
        AtMoment { moment, delay, victim: None, harm, lasts }
    }

    fn words(&self) -> String {
        let victim = self.victim.map_or(String::new(), |victim| victim.words() + ": ");
        format!("{victim}{}, {} after {}", self.harm, show::time(self.delay), self.moment)
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let number = site.cluster.record().observer.triggers().next_moment(self.moment).await.ok_or(skip::NO_MOMENT)?;
        pause(self.delay).await;
        let number = site.cluster.resolve(self.victim.unwrap_or(Target::Node(number))).ok_or(skip::NO_LEADER)?;
        self.harm.inflict(site, number, self.lasts).await
    }
}

/// Waits for the next occurrence of a moment, then makes all idle clients send a request at once.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rush {
    /// Which.
    pub moment: Moment,
    /// How long after it.
    #[serde(with = "span")]
    pub delay: Duration,
}

impl FaultType for Rush {
    const NAMES: &'static [&'static str] = &["rush"];
    const WAITS: bool = true;

    /// Favours the moment before any replica has applied the split, when a client cannot know of it yet.
    fn draw(_: &str, _: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        let moment = if rng.chance(0.8) { Moment::Proposed } else { Moment::Applied };
        Rush { moment, delay: draw_soon(rng, 4) }
    }

    fn words(&self) -> String {
        format!("{} after {}", show::time(self.delay), self.moment)
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let node = site.cluster.record().observer.triggers().next_moment(self.moment).await.ok_or(skip::NO_MOMENT)?;
        pause(self.delay).await;
        site.cluster.rush();
        site.report(Duration::ZERO, &format!("all clients ask at once, {} on node{node}", self.words()));
        Ok(())
    }
}

/// Draws a short delay: either zero, or up to 0.5 ms doubled at most `doublings - 1` times.
pub(crate) fn draw_soon(rng: &mut Rng, doublings: u64) -> Duration {
    let doublings = rng.below(doublings);
    if rng.chance(0.3) { Duration::ZERO } else { Duration::from_micros(rng.between(0, 500 << doublings)) }
}
