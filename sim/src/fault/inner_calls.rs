//! Faults at the product's injection [sites](matrixkv::buggify): calls between its components fail, and its tasks are
//! delayed.
//!
//! After a site strikes, it *rests*: it does not strike for a while. One probability therefore suits all sites, because
//! a rare call is struck often while most frequent calls are spared. A failure may begin a *streak*, in which the next
//! call of that subsystem on that machine is likely to fail too, because many bugs need a lost response followed by a
//! refused retry.
//!
//! When the fault ends or is healed, all delays that it began end too.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{Shared, select},
};
use madsim::task::NodeId;
use matrixkv::{
    buggify::{self, FaultKind, InjectedDelay, Injector},
    probe::Subsystem,
    types::Rng,
};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{Drawn, FaultType, Injected, Site};
use crate::{
    cluster::Cluster,
    env::pause,
    knobs::{Knobs, millis, pick, seeded_rng},
    show, span,
    world::{FIRST_CLIENT, World},
};

/// The fractions of the sites that a seed enables in the subsystems that it targets, and in the others.
const AIMED_SHARE: f64 = 0.75;
const OTHER_SHARE: f64 = 0.25;

/// The chance that a site does not rest after a strike, so that the retry of a call can fail too.
const NO_REST: f64 = 0.4;

/// A streak lasts for about one call and its backoff.
const STREAK_MAX: Duration = Duration::from_millis(250);

/// The minimum probability that a site strikes during a streak, whether or not it is resting.
const IN_STREAK: f64 = 0.4;

/// Bounds on how often a delay's limit is halved before the delay is drawn. Most delays should outlast a commit, while
/// some should only reorder two tasks.
const HALVINGS: [u64; 3] = [4, 10, 20];

/// The site in `Platform::yield_now`. It stands for a busy thread, so its delays are short and it never rests.
const YIELD: &str = "let-others-run";
const YIELD_MAX: Duration = Duration::from_millis(2);

/// The maximum of `rest` and `delay-max`.
const SPAN_MAX: Duration = Duration::from_secs(60);

/// Fails or delays calls at some injection sites, on all nodes and in the Rust client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct InnerCalls {
    /// The names of the sites, which `explain sites` lists. Without this key all sites are enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<Vec<String>>,
    /// The probability that a site strikes when it is reached, unless it rests.
    pub chance: f64,
    /// The probability that a failure makes the next calls of its part on its node fail more often, up to 0.9.
    #[serde(default)]
    pub streak: f64,
    /// The longest time for which a site rests after a strike and its delay.
    #[serde(with = "span")]
    pub rest: Duration,
    /// The longest delay. Most are much shorter, down to microseconds.
    #[serde(with = "span")]
    pub delay_max: Duration,
    /// How long it lasts.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl InnerCalls {
    /// The name of this kind of fault.
    pub const NAME: &str = "inner-calls";

    /// Draws a fault that enables most sites of `areas`, and some of the others.
    pub(crate) fn aimed_at(areas: &[Subsystem], lasts: Duration, knobs: &Knobs, rng: &mut Rng) -> Self {
        let seed = rng.nonzero_id();
        // Each site has its own generator, so that adding a site does not change the choice for the others.
        let is_enabled = |site: &buggify::FaultInjectionSite| {
            let share = if areas.contains(&site.subsystem) { AIMED_SHARE } else { OTHER_SHARE };
            site.name == YIELD || seeded_rng(seed, site.name).chance(share)
        };
        InnerCalls {
            sites: Some(buggify::all_sites().into_iter().filter(is_enabled).map(|site| site.name.into()).collect()),
            chance: pick(rng, &[0.1, 0.25, 0.5]),
            // Busier clients can afford more failed requests, so they get streaks and shorter rests.
            streak: if knobs.load_factor > 1 { 0.5 } else { 0.0 },
            rest: millis(pick(rng, &[1000, 3000, 6000])) / knobs.load_factor.isqrt(),
            delay_max: (knobs.election_timeout() * pick(rng, &[1, 4, 12]) / 4).min(SPAN_MAX),
            lasts,
        }
    }

    /// Returns a fault that delays work in `areas` for the whole run, and fails no call.
    pub(crate) fn delays_in(areas: &[Subsystem]) -> Self {
        let mut sites = buggify::all_sites();
        sites.retain(|site| areas.contains(&site.subsystem) && site.effect == FaultKind::Delay);
        let sites = Some(sites.iter().map(|site| site.name.into()).collect());
        let lasts = Duration::from_hours(1);
        InnerCalls { sites, chance: 0.5, streak: 0.0, rest: millis(1000), delay_max: millis(1000), lasts }
    }

    /// Returns a fault in which each site of `areas` strikes early, and then rests long enough for a retry to succeed.
    pub(crate) fn early_in(areas: &[Subsystem]) -> Self {
        let mut sites = buggify::all_sites();
        sites.retain(|site| areas.contains(&site.subsystem));
        let sites = Some(sites.iter().map(|site| site.name.into()).collect());
        InnerCalls { sites, rest: SPAN_MAX, ..Self::delays_in(areas) }
    }

    /// Keeps the sites that only delay, and this `share` of the others.
    pub(crate) fn keep_failures(&mut self, share: f64, rng: &mut Rng) {
        let mut sites = self.enabled();
        sites.retain(|name| name == YIELD || name.ends_with("-late") || rng.chance(share));
        self.sites = Some(sites);
    }

    /// Enables the sites until the fault's time is over or this future is dropped.
    pub(crate) async fn inflict(self, world: World) {
        let mut states = BTreeMap::new();
        for name in self.enabled() {
            world.record().count_strikes(&name, 0);
            let rng = seeded_rng(world.knobs().seed, &format!("{name} from {:?}", world.now().as_millis()));
            states.insert(name, SiteState { rng, rests_until: Duration::ZERO });
        }
        // The healing drops this task, and with it the injector and the sender.
        let (_sender, ended) = oneshot::channel();
        let active = Arc::new(Active {
            fault: self.clone(),
            world: world.clone(),
            states: states.into(),
            streaks: Mutex::default(),
            ended: ended.shared(),
        });
        buggify::install_injector(Arc::<Active>::downgrade(&active));
        world.sleep(self.lasts).await;
    }

    /// Returns the names of the enabled sites.
    pub fn enabled(&self) -> Vec<String> {
        self.sites.clone().unwrap_or_else(|| buggify::all_sites().iter().map(|site| site.name.into()).collect())
    }
}

impl FaultType for InnerCalls {
    const NAMES: &'static [&'static str] = &[Self::NAME];

    fn draw(_: &str, drawn: Drawn, knobs: &Knobs, rng: &mut Rng) -> Self {
        Self::aimed_at(&[], drawn.lasts, knobs, rng)
    }

    fn words(&self) -> String {
        let sites = match self.enabled() {
            few if few.len() <= 4 => few.join(", "),
            many => format!("{} sites", many.len()),
        };
        format!("{sites}, with a chance of {} and delays up to {}", self.chance, show::time(self.delay_max))
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        let declared = buggify::all_sites();
        let enabled = self.enabled();
        if let Some(name) = enabled.iter().find(|name| !declared.iter().any(|site| site.name == **name)) {
            return Err(format!("sites: there is no site {name:?}; `matrixkv-sim explain sites` lists them"));
        }
        if enabled.is_empty() {
            return Err("sites: the list is empty; leave the key out to enable all sites".into());
        }
        if !(0.0..=1.0).contains(&self.chance) {
            return Err(format!("chance: {}, must be 0 to 1", self.chance));
        }
        // Sites do not rest during a streak, so every streak must end eventually.
        if !(0.0..=0.9).contains(&self.streak) {
            return Err(format!("streak: {}, must be 0 to 0.9", self.streak));
        }
        // A refusal takes no simulated time, so without a rest a retry loop might spin forever.
        for (key, span) in [("rest", self.rest), ("delay-max", self.delay_max)] {
            if !(millis(1)..=SPAN_MAX).contains(&span) {
                return Err(format!("{key}: {span:?}, must be 1ms to {SPAN_MAX:?}"));
            }
        }
        Ok(())
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        site.report(self.lasts, &self.words());
        self.clone().inflict(site.cluster.clone()).await;
        Ok(())
    }
}

/// The state of the fault while it is active.
struct Active {
    fault: InnerCalls,
    world: World,
    states: Mutex<BTreeMap<String, SiteState>>,
    /// When the streak of each machine and subsystem ends.
    streaks: Mutex<BTreeMap<(NodeId, Subsystem), Duration>>,
    ended: Shared<oneshot::Receiver<()>>,
}

struct SiteState {
    rng: Rng,
    rests_until: Duration,
}

impl SiteState {
    /// Decides whether `site` strikes at `now`, and returns the delay if it does. A failure has a delay of zero.
    fn draw(
        &mut self,
        fault: &InnerCalls,
        site: &buggify::FaultInjectionSite,
        now: Duration,
        streak_until: &mut Duration,
    ) -> Option<Duration> {
        let rng = &mut self.rng;
        let is_in_streak = now < *streak_until && site.effect == FaultKind::Failure;
        let strikes = if is_in_streak {
            rng.chance(IN_STREAK.max(fault.chance))
        } else {
            now >= self.rests_until && rng.chance(fault.chance)
        };
        if !strikes {
            return None;
        }
        if site.name == YIELD {
            return Some(draw_delay(rng, YIELD_MAX.min(fault.delay_max)));
        }
        let delay = match site.effect {
            FaultKind::Failure => Duration::ZERO,
            FaultKind::Delay => draw_delay(rng, fault.delay_max),
        };
        if !rng.chance(NO_REST) {
            self.rests_until = now + delay + rng.duration(Duration::ZERO, fault.rest);
        }
        if site.effect == FaultKind::Failure && fault.streak > 0.0 {
            *streak_until = if rng.chance(fault.streak) { now + STREAK_MAX } else { Duration::ZERO };
        }
        Some(delay)
    }
}

fn draw_delay(rng: &mut Rng, longest: Duration) -> Duration {
    let halvings_max = pick(rng, &HALVINGS);
    let halvings = rng.below(halvings_max);
    rng.jitter(longest / (1 << halvings))
}

impl Injector for Active {
    fn try_inject(&self, site: &buggify::FaultInjectionSite) -> Option<InjectedDelay> {
        let Active { fault, world, states, streaks, ended } = self;
        let delay = {
            let mut states = states.lock().expect("no holder panics");
            let state = states.get_mut(site.name)?;
            let mut streaks = streaks.lock().expect("no holder panics");
            state.draw(
                fault,
                site,
                world.now(),
                streaks.entry((madsim::plugin::node(), site.subsystem)).or_default(),
            )?
        };
        world.record().count_strikes(site.name, 1);
        let node = world.node_on(madsim::plugin::node()).unwrap_or(FIRST_CLIENT);
        world.trace().note(world.now().as_nanos() as u64, node, site.name, []);
        let ended = ended.clone();
        // Start the timer at the first poll, because a late response is delayed only after the call has finished.
        Some(Box::pin(async move {
            select(std::pin::pin!(pause(delay)), ended).await;
        }))
    }
}
