//! The shrinking passes, each of which removes one kind of thing from a run.

use std::{collections::BTreeMap, time::Duration};

use super::{Case, Failing, judge::Judge};
use crate::{
    fault::{Fault, InnerCalls, Isolate, Kill, PowerLossAll},
    knobs::{KeyShape, Knobs, Links, PROPHET_NODES},
    minimise::minimise,
    plan::{Liveness, Plan},
    script::{Act, Asked, Script},
    target::Target,
};

/// Minimum time that a run continues after its violation.
const AFTERWARDS: Duration = Duration::from_millis(500);

/// Repeats all passes until a round makes no progress or the budget runs out.
pub fn all(judge: &mut Judge<'_>, best: &mut Failing) {
    loop {
        let before = size(&best.case);
        time(judge, best);
        liveness(judge, best);
        faults(judge, best);
        sites(judge, best);
        time(judge, best);
        requests(judge, best);
        faults(judge, best);
        nodes(judge, best);
        knobs(judge, best);
        if size(&best.case) == before || judge.gave_up() {
            return;
        }
    }
}

/// Returns the size of a run. Shrinking stops after a round that does not change it.
fn size(case: &Case) -> (usize, usize, Duration) {
    (case.steps(), case.knobs.nodes, case.plan.end_at)
}

/// Replaces `best` with the first of `cases` that still fails, and returns its index.
fn improve(judge: &mut Judge<'_>, best: &mut Failing, cases: &[Case]) -> Option<usize> {
    let (chosen, failing) = judge.first_failing(cases)?;
    *best = failing;
    judge.show_progress(best);
    Some(chosen)
}

/// Tries to heal earlier, and to end the run sooner after healing.
fn time(judge: &mut Judge<'_>, best: &mut Failing) {
    loop {
        let Plan { heal_at, end_at, .. } = best.case.plan;
        let afterwards = end_at - heal_at;
        let found = best.report.violations[0].at + AFTERWARDS;
        let mut ends = vec![(found, found)];
        ends.extend([heal_at / 4, heal_at / 2, heal_at * 3 / 4].map(|heal| (heal, heal + afterwards)));
        ends.extend([afterwards / 8, afterwards / 2].map(|afterwards| (heal_at, heal_at + afterwards)));
        // Saving less than a tenth of the duration is not worth the runs.
        ends.retain(|(heal, end)| *heal <= heal_at && *end < end_at * 9 / 10);
        let cases: Vec<_> = ends.iter().map(|(heal, end)| ending(&best.case, *heal, *end)).collect();
        if improve(judge, best, &cases).is_none() {
            return;
        }
    }
}

fn ending(case: &Case, heal_at: Duration, end_at: Duration) -> Case {
    let mut plan = Plan { heal_at, end_at, ..case.plan.clone() };
    plan.faults.retain(|timed| timed.at < heal_at);
    let patience = Liveness::patience(&case.knobs);
    if plan.liveness.as_ref().is_some_and(|liveness| liveness.from + patience > heal_at) {
        plan.liveness = None;
    }
    plan.serving.retain(|serving| serving.until <= end_at);
    Case { knobs: case.knobs.clone(), plan }
}

/// Tries to remove the liveness phase and its faults.
fn liveness(judge: &mut Judge<'_>, best: &mut Failing) {
    let Some(Liveness { from, .. }) = best.case.plan.liveness else { return };
    let mut case = best.case.clone();
    case.plan.liveness = None;
    case.plan.faults.retain(|timed| timed.at < from);
    improve(judge, best, &[case]);
}

fn faults(judge: &mut Judge<'_>, best: &mut Failing) {
    minimise(best.case.plan.faults.clone(), |lists| {
        let cases: Vec<_> = lists
            .iter()
            .map(|faults| Case { plan: Plan { faults: faults.clone(), ..best.case.plan.clone() }, ..best.case.clone() })
            .collect();
        improve(judge, best, &cases)
    });
}

/// Tries to reduce the enabled sites of each fault at inner calls.
fn sites(judge: &mut Judge<'_>, best: &mut Failing) {
    for place in (0..best.case.plan.faults.len()).rev() {
        let whole = best.case.clone();
        let Fault::InnerCalls(fault) = &whole.plan.faults[place].fault else { continue };
        let with_sites = |sites: &Vec<String>| {
            let mut case = whole.clone();
            if sites.is_empty() {
                case.plan.faults.remove(place);
            } else {
                case.plan.faults[place].fault = InnerCalls { sites: Some(sites.clone()), ..fault.clone() }.into();
            }
            case
        };
        minimise(fault.enabled(), |lists| improve(judge, best, &Vec::from_iter(lists.iter().map(with_sites))));
    }
}

/// Replaces the clients' random requests with a script of those in the failing run, and then removes whole clients and
/// single requests.
fn requests(judge: &mut Judge<'_>, best: &mut Failing) {
    let asked = best.report.asked.clone();
    let listed = |best: &Failing, asked: &[Asked]| {
        let plan = Plan { scripts: Some(Script::of(asked)), ..best.case.plan.clone() };
        Case { plan, ..best.case.clone() }
    };
    let whole = listed(best, &asked);
    if improve(judge, best, &[whole]).is_none() {
        return;
    }
    let mut clients: BTreeMap<usize, Vec<Asked>> = BTreeMap::new();
    asked.iter().for_each(|asked| clients.entry(asked.client).or_default().push(*asked));
    let left = minimise(clients.into_values().collect(), |lists| {
        let cases: Vec<_> = lists.iter().map(|list| listed(best, &list.concat())).collect();
        improve(judge, best, &cases)
    });
    let mut left = left.concat();
    left.sort_by_key(|asked| asked.began);
    minimise(left, |lists| {
        let cases: Vec<_> = lists.iter().map(|list| listed(best, list)).collect();
        improve(judge, best, &cases)
    });
}

fn nodes(judge: &mut Judge<'_>, best: &mut Failing) {
    while best.case.knobs.nodes > PROPHET_NODES {
        let fewer = with_nodes(&best.case, best.case.knobs.nodes - 1);
        if improve(judge, best, &[fewer]).is_none() {
            return;
        }
    }
}

/// Returns `case` with only its first `nodes` nodes, and without the faults that target the others.
fn with_nodes(case: &Case, nodes: usize) -> Case {
    let mut case = case.clone();
    case.knobs.nodes = nodes;
    case.knobs.prophet_nodes = case.knobs.prophet_nodes.min(nodes);
    case.knobs.starts.truncate(nodes);
    case.knobs.disks_used.truncate(nodes);
    case.plan.faults.retain(|timed| timed.fault.nodes().iter().all(|node| *node < nodes));
    case.plan.liveness = case.plan.liveness.filter(|liveness| liveness.faulty.iter().all(|node| *node < nodes));
    for timed in &mut case.plan.faults {
        if let Fault::PowerLossAll(PowerLossAll { down }) = &mut timed.fault {
            down.truncate(nodes);
        }
    }
    let asks = case.plan.scripts.iter_mut().flatten().flat_map(|script| &mut script.asks);
    asks.for_each(|step| step.node %= nodes);
    case
}

/// Tries to reset unusual knobs, which may have nothing to do with the failure.
fn knobs(judge: &mut Judge<'_>, best: &mut Failing) {
    let good = Links { loss: 0.0, duplicate: 0.0, late: 0.0, ..best.case.knobs.links };
    let changes: [&dyn Fn(&mut Knobs); 18] = [
        &|knobs| knobs.of_workloads.clear(),
        &|knobs| knobs.thresholds.clear(),
        &|knobs| knobs.cpu_slowdown = 0,
        &|knobs| knobs.interleaves = false,
        &|knobs| knobs.zone_distance = Duration::ZERO,
        &|knobs| knobs.workloads.clear(),
        &|knobs| knobs.history_bytes = None,
        &|knobs| knobs.split_load = 0,
        &|knobs| knobs.merge_after = Duration::ZERO,
        &|knobs| knobs.has_peers = false,
        &|knobs| knobs.waits_for_replicas = false,
        &|knobs| knobs.holds_upgrade = false,
        &|knobs| knobs.large_value_bytes = 0,
        &|knobs| knobs.links = good,
        &|knobs| knobs.key_shape = KeyShape::Short,
        &|knobs| knobs.shards = 1,
        &|knobs| knobs.shard_capacity = 64 << 20,
        &|knobs| knobs.starts.fill(Duration::ZERO),
    ];
    let Knobs { workloads, of_workloads, .. } = best.case.knobs.clone();
    let groups = workloads.into_iter().map(|group| move |knobs: &mut Knobs| _ = knobs.workloads.remove(&group));
    let keys = of_workloads.into_iter().map(|(key, _)| move |knobs: &mut Knobs| _ = knobs.of_workloads.remove(&key));
    let (groups, keys): (Vec<_>, Vec<_>) = (groups.collect(), keys.collect());
    let changes = changes.into_iter().chain(groups.iter().map(|change| change as _));
    for change in changes.chain(keys.iter().map(|change| change as _)) {
        let mut case = best.case.clone();
        change(&mut case.knobs);
        if case.knobs != best.case.knobs {
            improve(judge, best, &[case]);
        }
    }
    targets(judge, best);
    values(judge, best);
    let asking = best.case.plan.scripts.iter().flatten().map(|script| script.client + 1).max();
    let clients = asking.filter(|clients| *clients < best.case.knobs.clients);
    if let Some(clients) = clients {
        let knobs = Knobs { clients, ..best.case.knobs.clone() };
        improve(judge, best, &[Case { knobs, ..best.case.clone() }]);
    }
}

/// Tries to aim kills and isolations of a leader at the first group instead of an arbitrary one.
fn targets(judge: &mut Judge<'_>, best: &mut Failing) {
    let mut case = best.case.clone();
    for timed in &mut case.plan.faults {
        match &mut timed.fault {
            Fault::Kill(Kill { node: Target::Leader(group), .. })
            | Fault::Isolate(Isolate { node: Target::Leader(group), .. }) => *group = 0,
            _ => {}
        }
    }
    if case.plan != best.case.plan {
        improve(judge, best, &[case]);
    }
}

/// Tries to remove the padding from written values, leaving only their unique prefix.
fn values(judge: &mut Judge<'_>, best: &mut Failing) {
    let mut case = best.case.clone();
    let asks = case.plan.scripts.iter_mut().flatten().flat_map(|script| &mut script.asks);
    for step in asks {
        if let Act::Set(bytes) | Act::SetFor(bytes, _) | Act::SetOnce(bytes) | Act::Append(bytes) = &mut step.act {
            // An empty value stays empty: it has no unique prefix.
            *bytes = (*bytes).min(1);
        }
    }
    if case.plan != best.case.plan {
        improve(judge, best, &[case]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::{CutPair, Pause};

    #[test]
    fn faults_of_a_node_go_with_it() {
        let knobs = Knobs { nodes: 5, starts: vec![Duration::ZERO; 5], ..Knobs::draw(1) };
        let lasts = Duration::from_secs(1);
        let plan = Plan::empty(lasts * 60)
            .with(lasts, CutPair { a: 0, b: 4, lasts })
            .with(lasts * 2, PowerLossAll { down: vec![lasts; 5] })
            .with(lasts * 3, Pause { node: Target::Node(3), lasts });
        let fewer = with_nodes(&Case { knobs, plan }, 4);
        assert_eq!(crate::plan_file::check(&fewer.knobs, &fewer.plan), Ok(()));
        assert_eq!(fewer.plan.faults.len(), 2);
    }
}
