//! The shrinking passes, each of which removes one kind of thing from a run.

use std::{collections::BTreeMap, time::Duration};

use super::shrinker::Shrinker;
use crate::{
    fault::{Fault, InnerCalls, Isolate, Kill, PowerLossAll},
    knobs::{KeyShape, Knobs, Links, PROPHET_NODES},
    minimise::{Case, minimise},
    plan::{Liveness, Plan},
    run::Report,
    script::{Act, Script, SentRequest},
    target::Target,
};

/// Minimum time that a run continues after its violation.
const AFTERWARDS: Duration = Duration::from_millis(500);

/// Repeats all passes until a round makes no progress or the budget runs out.
pub fn all(shrinker: &mut Shrinker<'_>) {
    loop {
        let before = size(&shrinker.best);
        time(shrinker);
        shrinker.try_edit(remove_liveness);
        faults(shrinker);
        sites(shrinker);
        time(shrinker);
        requests(shrinker);
        faults(shrinker);
        while shrinker.best.knobs.nodes > PROPHET_NODES && shrinker.try_edit(remove_last_node) {}
        knobs(shrinker);
        shrinker.try_edit(aim_at_first_group);
        shrinker.try_edit(shorten_values);
        shrinker.try_edit(remove_idle_clients);
        if size(&shrinker.best) == before || shrinker.gave_up() {
            return;
        }
    }
}

/// Returns the size of a run. Shrinking stops after a round that does not change it.
fn size(Report { knobs, plan, .. }: &Report) -> (usize, usize, Duration) {
    (plan.faults.len() + plan.requests().unwrap_or_default(), knobs.nodes, plan.end_at)
}

/// Tries to heal earlier, and to end the run sooner after healing.
fn time(shrinker: &mut Shrinker<'_>) {
    loop {
        let Plan { heal_at, end_at, .. } = shrinker.best.plan;
        let afterwards = end_at - heal_at;
        let found = shrinker.best.violations[0].at + AFTERWARDS;
        let mut ends = vec![(found, found)];
        ends.extend([heal_at / 4, heal_at / 2, heal_at * 3 / 4].map(|heal| (heal, heal + afterwards)));
        ends.extend([afterwards / 8, afterwards / 2].map(|afterwards| (heal_at, heal_at + afterwards)));
        // Saving less than a tenth of the duration is not worth the runs.
        ends.retain(|(heal, end)| *heal <= heal_at && *end < end_at * 9 / 10);
        if shrinker.try_each(&ends, |case, (heal, end)| end_early(case, *heal, *end)).is_none() {
            return;
        }
    }
}

fn end_early(Case { knobs, plan }: &mut Case, heal_at: Duration, end_at: Duration) {
    (plan.heal_at, plan.end_at) = (heal_at, end_at);
    plan.faults.retain(|timed| timed.at < heal_at);
    plan.liveness.take_if(|liveness| liveness.from + Liveness::patience(knobs) > heal_at);
    plan.serving.retain(|serving| serving.until <= end_at);
}

/// Removes the liveness phase and its faults.
fn remove_liveness(case: &mut Case) {
    if let Some(Liveness { from, .. }) = case.plan.liveness.take() {
        case.plan.faults.retain(|timed| timed.at < from);
    }
}

fn faults(shrinker: &mut Shrinker<'_>) {
    let faults = shrinker.best.plan.faults.clone();
    minimise(faults, |lists| shrinker.try_each(lists, |case, faults| case.plan.faults.clone_from(faults)));
}

/// Tries to reduce the enabled sites of each fault at inner calls.
fn sites(shrinker: &mut Shrinker<'_>) {
    for index in (0..shrinker.best.plan.faults.len()).rev() {
        let Fault::InnerCalls(fault) = shrinker.best.plan.faults[index].fault.clone() else { continue };
        let set_sites = |case: &mut Case, sites: &Vec<String>| {
            if sites.is_empty() {
                case.plan.faults.remove(index);
            } else {
                case.plan.faults[index].fault = InnerCalls { sites: Some(sites.clone()), ..fault.clone() }.into();
            }
        };
        minimise(fault.enabled(), |lists| shrinker.try_each(lists, set_sites));
    }
}

/// Replaces the clients' random requests with a script of those in the failing run, and then removes whole clients and
/// single requests.
fn requests(shrinker: &mut Shrinker<'_>) {
    let asked = shrinker.best.asked.clone();
    let script = |case: &mut Case, asked: &[SentRequest]| case.plan.scripts = Some(Script::of(asked));
    if !shrinker.try_edit(|case| script(case, &asked)) {
        return;
    }
    let mut clients: BTreeMap<usize, Vec<SentRequest>> = BTreeMap::new();
    asked.iter().for_each(|asked| clients.entry(asked.client).or_default().push(*asked));
    let clients: Vec<_> = clients.into_values().collect();
    let left = minimise(clients, |lists| shrinker.try_each(lists, |case, clients| script(case, &clients.concat())));
    let mut left = left.concat();
    left.sort_by_key(|asked| asked.began);
    minimise(left, |lists| shrinker.try_each(lists, |case, asked| script(case, asked)));
}

/// Removes the last node, and the faults that target it.
fn remove_last_node(case: &mut Case) {
    let nodes = case.knobs.nodes - 1;
    case.knobs.nodes = nodes;
    case.knobs.prophet_nodes = case.knobs.prophet_nodes.min(nodes);
    case.knobs.starts.truncate(nodes);
    case.knobs.disks_used.truncate(nodes);
    case.plan.faults.retain(|timed| timed.fault.nodes().iter().all(|node| *node < nodes));
    case.plan.liveness.take_if(|liveness| liveness.faulty.contains(&nodes));
    for timed in &mut case.plan.faults {
        if let Fault::PowerLossAll(PowerLossAll { down }) = &mut timed.fault {
            down.truncate(nodes);
        }
    }
    let asks = case.plan.scripts.iter_mut().flatten().flat_map(|script| &mut script.asks);
    asks.for_each(|step| step.node %= nodes);
}

/// Tries to reset unusual knobs, which may have nothing to do with the failure.
fn knobs(shrinker: &mut Shrinker<'_>) {
    let resets: [fn(&mut Knobs); _] = [
        |knobs| knobs.of_workloads.clear(),
        |knobs| knobs.thresholds.clear(),
        |knobs| knobs.cpu_slowdown = 0,
        |knobs| knobs.interleaves = false,
        |knobs| knobs.zone_distance = Duration::ZERO,
        |knobs| knobs.workloads.clear(),
        |knobs| knobs.history_bytes = None,
        |knobs| knobs.split_load = 0,
        |knobs| knobs.merge_after = Duration::ZERO,
        |knobs| knobs.has_peers = false,
        |knobs| knobs.waits_for_replicas = false,
        |knobs| knobs.holds_upgrade = false,
        |knobs| knobs.large_value_bytes = 0,
        |knobs| knobs.links = Links { loss: 0.0, duplicate: 0.0, late: 0.0, ..knobs.links },
        |knobs| knobs.key_shape = KeyShape::Short,
        |knobs| knobs.shards = 1,
        |knobs| knobs.shard_capacity = 64 << 20,
        |knobs| knobs.starts.fill(Duration::ZERO),
    ];
    for reset in resets {
        shrinker.try_edit(|case| reset(&mut case.knobs));
    }
    for group in shrinker.best.knobs.workloads.clone() {
        shrinker.try_edit(|case| _ = case.knobs.workloads.remove(&group));
    }
    for (key, _) in shrinker.best.knobs.of_workloads.clone() {
        shrinker.try_edit(|case| _ = case.knobs.of_workloads.remove(&key));
    }
}

/// Aims kills and isolations of a leader at the first group instead of an arbitrary one.
fn aim_at_first_group(case: &mut Case) {
    for timed in &mut case.plan.faults {
        match &mut timed.fault {
            Fault::Kill(Kill { node: Target::Leader(group), .. })
            | Fault::Isolate(Isolate { node: Target::Leader(group), .. }) => *group = 0,
            _ => {}
        }
    }
}

/// Removes the padding from written values, leaving only their unique prefix.
fn shorten_values(case: &mut Case) {
    for step in case.plan.scripts.iter_mut().flatten().flat_map(|script| &mut script.asks) {
        if let Act::Set(bytes) | Act::SetFor(bytes, _) | Act::SetOnce(bytes) | Act::Append(bytes) = &mut step.act {
            // An empty value stays empty: it has no unique prefix.
            *bytes = (*bytes).min(1);
        }
    }
}

/// Removes the clients after the last one that has a script.
fn remove_idle_clients(Case { knobs, plan }: &mut Case) {
    if let Some(last) = plan.scripts.iter().flatten().map(|script| script.client).max() {
        knobs.clients = knobs.clients.min(last + 1);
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
        let mut fewer = Case { knobs, plan };
        remove_last_node(&mut fewer);
        assert_eq!(crate::plan_file::check(&fewer.knobs, &fewer.plan), Ok(()));
        assert_eq!(fewer.plan.faults.len(), 2);
    }
}
