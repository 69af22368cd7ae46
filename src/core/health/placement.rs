//! Problems with the placement of leaders and replicas: slow nodes, and placement settings that cannot be satisfied.

use std::collections::{BTreeMap, BTreeSet};

use super::{HealthPoll, format_list, shards::ObservedShard};
use crate::{
    config::{ClusterSettings, has_zone},
    types::{ShardId, StoreId},
    wire::{Problem, ProblemCode, Severity, SlowStore, SlownessCause, StoreInfo, StoreState},
};

const ZONE_PLACEMENT_HINT: &str = "see location-labels in docs/reference/scheduling.md";

fn notice(code: ProblemCode, what: String, remedy: String) -> Problem {
    Problem { code, severity: Severity::Notice, what, since_ms: None, under_way: String::new(), remedy }
}

impl HealthPoll {
    pub(super) fn placement_problems(&self, shards: &BTreeMap<ShardId, ObservedShard>) -> Vec<Problem> {
        let mut problems: Vec<_> = self.slow_stores.iter().filter_map(|slow| self.slow_store_problem(slow)).collect();
        if let Some(settings) = &self.settings {
            problems.extend(self.unmatched_leader_settings(settings));
            let labels = settings.placement_labels(self.up_stores().all(|info| has_zone(&info.labels)));
            problems.extend(labels.first().and_then(|label| self.failure_domain_problem(label, shards)));
        }
        problems
    }

    fn up_stores(&self) -> impl Iterator<Item = &StoreInfo> {
        self.stores.values().map(|(info, _)| info).filter(|info| info.state == StoreState::Up)
    }

    fn slow_store_problem(&self, slow: &SlowStore) -> Option<Problem> {
        let name = self.stores.get(&slow.store)?.0.full_name();
        let remedy = match slow.cause {
            SlownessCause::Cpu => "give the node more CPU, or look for other programs on its machine",
            SlownessCause::Disk => "look for other programs that use its disk, or replace the disk",
            SlownessCause::Network => "check its link, unless the node is meant to be distant",
        };
        let probation = slow.remaining_probation.as_secs().max(1);
        Some(Problem {
            since_ms: Some(slow.slow_for.as_millis() as u64),
            under_way: format!("leaders stay away from it until it has been quick for {probation} s more"),
            ..notice(ProblemCode::SlowStore, format!("{name} has a {slow}"), remedy.into())
        })
    }

    /// Reports `avoid-leaders` and `prefer-leaders` settings that match no store, and may therefore be misspelt.
    fn unmatched_leader_settings(&self, settings: &ClusterSettings) -> Vec<Problem> {
        let is_known = |name: &&String| self.stores.values().any(|(info, _)| info.name == **name);
        let unknown = settings.avoid_leaders.iter().filter(|name| !is_known(name));
        let mut messages: Vec<_> =
            unknown.map(|name| format!("avoid-leaders names {name:?}, which is no node")).collect();
        if !settings.prefer_leaders.is_empty()
            && !self.up_stores().any(|info| settings.is_preferred_for_leaders(&info.labels))
        {
            messages.push(format!("no store in use has the labels of prefer-leaders, {:?}", settings.prefer_leaders));
        }
        messages
            .into_iter()
            .map(|what| notice(ProblemCode::Configuration, what, "correct it with `matrixkv ctl config set`".into()))
            .collect()
    }

    /// Reports problems with `label`, the top-level location label: stores that lack it or spell a value differently,
    /// or shards that would lose their quorum if all stores with one value of the label (one zone, for example) failed.
    fn failure_domain_problem(&self, label: &str, shards: &BTreeMap<ShardId, ObservedShard>) -> Option<Problem> {
        let domain = |store: StoreId| {
            let mut labels = self.stores.get(&store)?.0.labels.iter();
            labels.find(|(name, _)| name == label).map(|(_, value)| value.as_str())
        };
        let relabel =
            format!("set `labels` in their files, in the same spelling, and restart them; {ZONE_PLACEMENT_HINT}");
        let unlabelled: Vec<_> =
            self.up_stores().filter(|info| domain(info.id).is_none()).map(|info| &info.name).collect();
        if !unlabelled.is_empty() {
            let what =
                format!("location-labels has the label {label:?}, which is not set on {}", format_list(&unlabelled));
            return Some(notice(ProblemCode::Zones, what, relabel));
        }
        let mut spellings = BTreeMap::new();
        for value in self.up_stores().filter_map(|info| domain(info.id)) {
            let first = *spellings.entry(value.trim().to_lowercase()).or_insert(value);
            if first != value {
                return Some(notice(
                    ProblemCode::Zones,
                    format!("{first:?} and {value:?} count as two values of {label:?}"),
                    relabel,
                ));
            }
        }
        let majority_in = |observed: &ObservedShard| {
            let domains: Vec<_> = observed.shard.voters().map(|peer| domain(peer.store)).collect();
            let has_most =
                |one: &Option<&str>| 2 * domains.iter().filter(|other| *other == one).count() >= domains.len();
            domains.iter().copied().find(has_most).flatten().filter(|_| domains.len() >= super::REDUNDANT_VOTERS_MIN)
        };
        let majority_domains: Vec<_> = shards.values().filter_map(majority_in).collect();
        let domains: Vec<_> =
            BTreeSet::from_iter(&majority_domains).into_iter().map(|domain| format!("{domain:?}")).collect();
        let count = majority_domains.len();
        let all = shards.len();
        (count > 0).then(|| {
            let what = format!(
                "{count} of {all} shards have half or more of their voters in one {label}, and stop without it: {}",
                format_list(&domains)
            );
            notice(
                ProblemCode::Zones,
                what,
                format!("keep stores in use with three or more values of the label {label:?}; {ZONE_PLACEMENT_HINT}"),
            )
        })
    }
}
