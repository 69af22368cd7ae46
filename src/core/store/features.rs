//! The list of a store's features. Adding a feature here constructs it and registers its [`Feature`] hooks. Its inputs,
//! and its calls in `Store::ready` and `Store::tick`, are wired by hand, because their order matters.

use super::{
    activity::Meter,
    change::{absorb::Absorptions, last_copies::LastCopies, merge::Merges, split::Splits},
    feature::{Conditions, Context, Feature},
    history::Histories,
    requests::{cuts::Cuts, exports::Exports, locks::LockTable, polls::Polls},
    snapshot::{receive::Receivings, send::Sending},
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
            pub fn has_work(&self, when: &Conditions) -> bool {
                $(Feature::has_work(&self.$name, when))||*
            }

            pub fn replica_gone(&mut self, shard: ShardId, cx: &mut Context) {
                $(Feature::replica_gone(&mut self.$name, shard, cx);)*
            }

            pub fn distrust(&mut self, shard: ShardId, cx: &mut Context) {
                $(Feature::distrust(&mut self.$name, shard, cx);)*
            }

            pub fn check(&self, cx: &Context) {
                $(Feature::check(&self.$name, cx);)*
            }
        }
    };
}

features! {
    receiving: Receivings,
    sending: Sending,
    splits: Splits,
    merges: Merges,
    absorptions: Absorptions,
    ttls: Ttls,
    activity: Meter,
    histories: Histories,
    polls: Polls,
    locks: LockTable,
    cuts: Cuts,
    exports: Exports,
    last_copies: LastCopies,
}
