//! The list of a store's features. Adding a feature here constructs it and registers its [`Feature`] hooks. Its inputs,
//! and its calls in `Store::ready` and `Store::tick`, are wired by hand, because their order matters.

use super::{
    activity::LoadMeter,
    change::{absorb::Absorptions, last_copies::LastCopyChecks, merge::Merges, split::Splits},
    feature::{Context, Feature, WorkConditions},
    history::Histories,
    requests::{consistent_snapshots::ConsistentSnapshots, exports::Exports, locks::LockTable, polls::Polls},
    snapshot::{receive::IncomingSnapshots, send::OutgoingSnapshots},
    ttl::Ttls,
};
use crate::types::ShardId;

/// Generates the `Features` struct, which dispatches each hook statically. A list of trait objects would cost one
/// indirect call per feature each time the driver checks for work.
macro_rules! features {
    ($($name:ident: $feature:ty,)*) => {
        /// All features of a store. Hooks run in the order of the fields.
        #[derive(Default)]
        pub(super) struct Features {
            $(pub $name: $feature,)*
        }

        impl Features {
            #[inline]
            pub fn has_work(&self, when: &WorkConditions) -> bool {
                $(Feature::has_work(&self.$name, when))||*
            }

            pub fn on_replica_gone(&mut self, shard: ShardId, cx: &mut Context) {
                $(Feature::on_replica_gone(&mut self.$name, shard, cx);)*
            }

            pub fn on_quarantine(&mut self, shard: ShardId, cx: &mut Context) {
                $(Feature::on_quarantine(&mut self.$name, shard, cx);)*
            }

            pub fn check_invariants(&self, cx: &Context) {
                $(Feature::check_invariants(&self.$name, cx);)*
            }
        }
    };
}

features! {
    incoming_snapshots: IncomingSnapshots,
    outgoing_snapshots: OutgoingSnapshots,
    splits: Splits,
    merges: Merges,
    absorptions: Absorptions,
    ttls: Ttls,
    activity: LoadMeter,
    histories: Histories,
    polls: Polls,
    locks: LockTable,
    consistent_snapshots: ConsistentSnapshots,
    exports: Exports,
    last_copy_checks: LastCopyChecks,
}
