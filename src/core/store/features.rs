//! The list of a store's features. An entry here constructs a feature and calls its [`Feature`] hooks. Its inputs, and
//! its place in `Store::ready` and `Store::tick`, stay explicit, since their order matters.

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

/// A list of trait objects would cost an indirect call for each feature, whenever the driver asks for work.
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
