//! Tests the fault `inner-calls`: which runs get it, which code it reaches, and when it ends.

use std::collections::BTreeSet;

use matrixkv::{buggify, planted::Bug};
use matrixkv_sim::{
    fault::Fault,
    knobs::Knobs,
    plan::{Plan, Profile},
    plan_file::PlanFile,
    search::{
        scenarios,
        shrink::{self, Case},
    },
};

use crate::support::*;

/// Builds a short three-node run with extra `knobs`, and an `inner-calls` fault with the given `fields`.
fn case(knobs: &str, fields: &str) -> Result<Case, String> {
    let cluster = format!("heal-at = '8s'\nend-at = '9s'\n[knobs]\nnodes = 3\nshards = 1\nkeys = 3\n{knobs}");
    let PlanFile { knobs, plan, .. } =
        PlanFile::parse(&format!("{cluster}\n[[fault]]\nat = '4s'\nfault = 'inner-calls'\n{fields}"))?;
    Ok(Case { knobs, plan })
}

fn sites_of(plan: &Plan) -> Vec<String> {
    let sites = |fault: &Fault| if let Fault::InnerCalls(fault) = fault { fault.enabled() } else { Vec::new() };
    plan.faults.iter().flat_map(|timed| sites(&timed.fault)).collect()
}

#[test]
fn most_seeds_have_sites_and_each_site_has_its_own_name() {
    let profile = Profile::all();
    let drawn = Vec::from_iter((0..200).map(|seed| sites_of(&scenarios::draw(seed, secs(60), &profile).1)));
    let with_sites = drawn.iter().filter(|sites| !sites.is_empty()).count();
    assert!((101..=150).contains(&with_sites), "{with_sites} of 200");
    let names = Vec::from_iter(BTreeSet::from_iter(drawn.concat()));
    assert_eq!(names, Vec::from_iter(buggify::all_sites().iter().map(|site| site.name)));
}

#[test]
fn a_program_gets_sites_only_from_a_profile_of_its_own() {
    let has_sites = |profile: &str| {
        let profile = profile.parse().unwrap();
        (0..10).any(|seed| {
            !sites_of(&Plan::draw_for_program(&Knobs::draw_for_program(seed), secs(20), &profile)).is_empty()
        })
    };
    assert_eq!(Profile::names().find(|name| has_sites(name)), None);
    assert!(has_sites(concat!(env!("CARGO_MANIFEST_DIR"), "/profiles/storm.toml")));
}

#[test]
fn a_wrong_field_is_refused() {
    for (fields, why) in [
        ("sites = ['flush-lat']", "there is no site \"flush-lat\""),
        ("sites = []", "the list is empty"),
        ("chance = 1.5", "chance: 1.5, must be 0 to 1"),
        ("rest = '0s'", "rest: 0ns, must be 1ms to 60s"),
    ] {
        let refusal = case("", fields).unwrap_err();
        assert!(refusal.contains(why), "{refusal}");
    }
}

/// The run is a trial, so each request after the healing must succeed.
#[test]
fn named_sites_strike_until_the_healing() {
    let fields = "sites = ['read-refused', 'write-answer-lost']\nchance = 1.0\nrest = '100ms'\nlasts = '1h'";
    let Case { knobs, plan } = case("clients = 2", fields).unwrap();
    let report = must_hold(knobs, Plan { end_at: secs(16), ..plan });
    for counter in ["site read-refused", "site write-answer-lost", "operations unknown"] {
        at_least(&report, counter, 5);
    }
    at_least(&report, "trials", 1);
    assert_eq!(report.counters.strikes("write-refused"), 0);
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn forwarded_etcd_writes_share_a_call_when_others_may_run() {
    let fields = "sites = ['let-others-run', 'etcd-forwarding-late']\nchance = 1.0\nrest = '1ms'";
    let Case { knobs, plan } = case("clients = 1\netcd-clients = 24", fields).unwrap();
    let report = must_hold(knobs, plan);
    assert!(report.counters.reaches("several etcd writes go to the sequencer in one call").runs > 0, "{report}");
}

/// The planted bug retries a write whose response was lost.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn shrinking_keeps_the_site_that_shows_a_bug() {
    let fields = "sites = ['flush-late', 'read-refused', 'try-answer-lost']\nchance = 0.5\nrest = '100ms'";
    let options = shrink::Options { jobs: 1, tries: 1, runs_max: 20 };
    let shrunk = shrink::shrink(case("clients = 2", fields).unwrap(), Some(Bug::RetryUnknown), options, &|_, _| {});
    assert_eq!(sites_of(&shrunk.unwrap().smallest.plan), ["try-answer-lost"]);
}
