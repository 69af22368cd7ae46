//! Test your own program against a failing cluster, and replay each failure from its seed.
//!
//! ```text
//! #[test]
//! fn each_visit_is_counted_once() {
//!     Test::new().seeds(0..50).run(|sim| async move {
//!         let client = sim.client().with_retries(Duration::from_secs(60));
//!         let mut visits = 0;
//!         while !sim.is_healed() {
//!             client.txn(&Txn::new().then(Step::add("visits", 1))).await.unwrap();
//!             visits += 1;
//!             sim.sleep(Duration::from_millis(200)).await;
//!         }
//!         assert_eq!(client.get("visits").await.unwrap().unwrap().value, visits.to_string());
//!     });
//! }
//! ```
//!
//! `docs/testing/your-program.md` is the guide. Later releases keep all items of this module.

mod attempt;
mod env;
mod failure;
mod notes;
mod origin;
mod runtime;
mod search;
mod sim;

use std::{ops::Range, panic::Location, path::Path, sync::Arc, time::Duration};

use self::{
    attempt::Program,
    origin::{Origin, PLAN_VARIABLE, SEED_VARIABLE},
    search::Search,
};
use crate::{
    knobs::Knobs,
    minimise::Case,
    plan::{Plan, Profile},
    plan_file::{LENGTH_MAX, PlanFile},
};

pub use self::{
    env::TestEnv,
    failure::TestFailure,
    sim::{Machine, Sim},
};

/// A test: its seeds, and where their faults come from.
#[derive(Clone, Debug)]
#[must_use = "a test does nothing until `run`"]
pub struct Test {
    seeds: Range<u64>,
    profile: Option<String>,
    faults_for: Option<Duration>,
    plan: Option<String>,
    time_limit: Duration,
}

impl Default for Test {
    fn default() -> Self {
        Test::new()
    }
}

impl Test {
    /// Creates a test of seeds 0 to 19. Each runs three nodes under 15 simulated seconds of faults from the profile
    /// `program`.
    pub fn new() -> Self {
        Test { seeds: 0..20, profile: None, faults_for: None, plan: None, time_limit: Duration::from_secs(300) }
    }

    /// Sets the seeds to run. The environment variable `MATRIXKV_SEED` overrides them with one seed or a range `A..B`.
    pub fn seeds(self, seeds: Range<u64>) -> Self {
        Test { seeds, ..self }
    }

    /// Draws the faults from the profile with this name, or from this file.
    pub fn profile(self, profile: &str) -> Self {
        Test { profile: Some(profile.into()), ..self }
    }

    /// Sets how long the drawn faults go on. With zero, the only faults are those of [`Sim::inject`].
    pub fn faults_for(self, time: Duration) -> Self {
        Test { faults_for: Some(time), ..self }
    }

    /// Takes faults and knobs from the plan in `text`, instead of drawing them. Times in the plan are relative to the
    /// start of the test's closure.
    pub fn plan(self, text: &str) -> Self {
        Test { plan: Some(text.into()), ..self }
    }

    /// Sets how long a run may continue after the fault period before it fails. The default is five simulated minutes.
    pub fn time_limit(self, time_limit: Duration) -> Self {
        Test { time_limit, ..self }
    }

    /// Runs `test` once for each seed, against a new cluster that is ready to serve.
    ///
    /// # Panics
    ///
    /// If a run fails, with the [`TestFailure`] as the message. Also panics in the same cases as [`Self::try_run`].
    #[track_caller]
    pub fn run<F: Future<Output = ()> + 'static>(self, test: impl Fn(Sim) -> F + Send + Sync + 'static) {
        if let Err(failure) = self.try_run(test) {
            panic!("{failure}");
        }
    }

    /// Like [`Self::run`], but returns the failure of the lowest failing seed.
    ///
    /// # Panics
    ///
    /// If the test gives no verdict: its settings are invalid, it is not deterministic, or it always ended before the
    /// first fault.
    #[track_caller]
    pub fn try_run<F: Future<Output = ()> + 'static>(
        self,
        test: impl Fn(Sim) -> F + Send + Sync + 'static,
    ) -> Result<(), TestFailure> {
        let program: Program = Arc::new(move |sim| Box::pin(test(sim)));
        match self.search(program, Location::caller()) {
            Ok(failure) => failure.map_or(Ok(()), Err),
            Err(why) => panic!("{why}"),
        }
    }

    fn search(mut self, program: Program, caller: &Location<'_>) -> Result<Option<TestFailure>, String> {
        if self.plan.is_some() && (self.profile.is_some() || self.faults_for.is_some()) {
            return Err("a test with a plan draws no faults, so it takes neither `profile` nor `faults_for`".into());
        }
        if self.faults_for.max(Some(self.time_limit)) > Some(LENGTH_MAX) {
            return Err("`faults_for` and `time_limit` are at most a day".into());
        }
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let (seeds, path) = (variable(SEED_VARIABLE), variable(PLAN_VARIABLE));
        if let Some(path) = &path {
            let named = |why: String| format!("{PLAN_VARIABLE}={path}: {why}");
            let text = matrixkv::text::read_limited(Path::new(path), PlanFile::BYTES_MAX)
                .map_err(|error| named(error.to_string()))?;
            let seed = PlanFile::parse_for_program(&text, &Knobs::draw_for_program(0)).map_err(named)?.knobs.seed;
            (self.plan, self.seeds) = (Some(text), seed..seed.saturating_add(1));
        }
        if let Some(text) = &seeds {
            self.seeds = read_seeds(text).ok_or_else(|| format!("{SEED_VARIABLE}={text}: write a seed, or A..B"))?;
        }
        if self.seeds.is_empty() {
            return Err(format!("{:?} has no seed in it", self.seeds));
        }
        let profile = self.profile.as_deref().map_or_else(|| Ok(Profile::program()), str::parse)?;
        if profile.has_lasting_fault() || profile.only_selects_scenarios() {
            return Err(format!("the profile {} needs the simulator's own clients", profile.name()));
        }
        let case = |seed| self.case(seed, &profile);
        let search = Search { program, time_limit: self.time_limit, origin: Origin { caller, seeds, plan: path } };
        search.run(&self.seeds, &case)
    }

    fn case(&self, seed: u64, profile: &Profile) -> Result<Case, String> {
        let knobs = Knobs::draw_for_program(seed);
        let Some(text) = &self.plan else {
            let plan = Plan::draw_for_program(&knobs, self.faults_for.unwrap_or(Duration::from_secs(15)), profile);
            return Ok(Case { knobs, plan });
        };
        let file = PlanFile::parse_for_program(text, &knobs).map_err(|why| format!("the plan of the test: {why}"))?;
        Ok(Case { knobs: Knobs { seed, ..file.knobs }, plan: file.plan })
    }
}

fn read_seeds(text: &str) -> Option<Range<u64>> {
    let number = |text: &str| text.trim().parse::<u64>().ok();
    match text.split_once("..") {
        Some((start, end)) => Some(number(start)?..number(end)?),
        None => number(text).and_then(|seed| Some(seed..seed.checked_add(1)?)),
    }
}
