//! The run that a seed stands for.

use crate::{
    knobs::Knobs,
    plan::{Plan, Profile},
    run::Options,
    search::scenarios::{self, Length},
};

impl Options {
    /// Returns the options of the run that `seed` generates, with the duration `length`.
    pub fn of_seed(seed: u64, length: impl Into<Length>) -> Self {
        Self::of_profile(seed, length, &Profile::all())
    }

    /// Returns the options of the run that `seed` generates with the faults of `profile`.
    pub fn of_profile(seed: u64, length: impl Into<Length>, profile: &Profile) -> Self {
        let (knobs, plan) = scenarios::draw(seed, length, profile);
        Self::of_plan(knobs, plan)
    }
}

/// Returns the command-line arguments that reproduce exactly this run from its seed, if a built-in profile does.
pub(super) fn seed_arguments(knobs: &Knobs, plan: &Plan) -> Option<String> {
    let seed = knobs.seed;
    let draws = |(name, seconds): &(&str, Option<u64>)| {
        let profile: Profile = name.parse().expect("the built-in profiles are valid");
        let (drawn_knobs, drawn_plan) = scenarios::draw(seed, Length::of_flag(*seconds), &profile);
        drawn_knobs == *knobs && drawn_plan == *plan
    };
    // Also try without the flag: it takes whole seconds, while a seed may choose a fractional duration.
    let flags = [Some(plan.end_at.as_secs()), None];
    let (name, seconds) = Profile::names().flat_map(|name| flags.map(|seconds| (name, seconds))).find(draws)?;
    let seconds = seconds.map_or(String::new(), |seconds| format!(" --seconds {seconds}"));
    let profile = if name == "all" { String::new() } else { format!(" --profile {name}") };
    Some(format!("--seed {seed}{seconds}{profile}"))
}
