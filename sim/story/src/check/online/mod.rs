//! The checks that judge each fact while the run goes on. A new one is a file with a type that implements [`Check`],
//! and a line in the list below.

use std::time::Duration;

use matrixkv::{
    read_trace::ReadTraceEvent,
    types::{ShardId, TraceEvent},
};

use super::{ClusterModel, Invariant, Past, ReplicaKey};

/// A fact, with all that a check may know beside it.
#[derive(Clone, Copy)]
pub(super) struct Seen<'a> {
    /// The node that reports it.
    pub node: usize,
    pub at: Duration,
    pub fact: &'a TraceEvent,
    pub model: &'a ClusterModel,
}

/// The invariant that is violated and how, if one is.
pub(super) type Found = Option<(Invariant, String)>;

/// A check of facts. It keeps only the state that the model lacks.
pub(super) trait Check {
    /// Judges a fact against the model as it was before.
    fn fact(&mut self, _seen: Seen) -> Found {
        None
    }

    /// Judges a claim of `node`.
    fn claim(&mut self, _node: usize, _claim: &ReadTraceEvent, _model: &ClusterModel) -> Found {
        None
    }

    /// The least that the model must know of the cluster's history for this check to hold.
    fn bears(&self) -> Past {
        Past::Diverged
    }

    /// Judges the model that the fact has left.
    fn after_fact(&mut self, _seen: Seen) -> Found {
        None
    }

    /// All facts of an instant are in.
    fn time_passes(&mut self) -> Found {
        None
    }

    /// A node starts a new incarnation.
    fn started(&mut self, _node: usize) {}

    /// A node has lost its folder, or has an old copy of it.
    fn lost_folder(&mut self, _node: usize) {}

    /// All voters of a shard have lost their folders, so it begins as a new raft group.
    fn lost_shard(&mut self, _shard: ShardId) {}
}

macro_rules! checks {
    ($($module:ident::$check:ident,)*) => {
        $(pub(crate) mod $module;)*

        /// All checks, each under the name of its file.
        #[derive(Clone, Default)]
        pub(super) struct Checks {
            $(pub $module: $module::$check,)*
        }

        impl Checks {
            /// Visits the checks in the order of the list.
            pub fn each(&mut self, mut visit: impl FnMut(&mut dyn Check)) {
                $(visit(&mut self.$module);)*
            }

            /// Visits those that hold with this `past`.
            pub fn judging(&mut self, past: Past, mut visit: impl FnMut(&mut dyn Check)) {
                self.each(|check| {
                    if past <= check.bears() {
                        visit(check);
                    }
                });
            }
        }
    };
}

// A report is about the first violation. So where one fact fails two checks, the order decides.
checks! {
    election::Elections,
    log::Logs,
    ranges::Ranges,
    members::Members,
    quarantine::Quarantine,
    keys::Keys,
    fresh::Reads,
    synced::Synced,
    users::Users,
    pauses::Pauses,
    boundaries::Boundaries,
    idle::Unfinished,
    views::Views,
    removals::Removals,
    beginning::Beginning,
    decisions::Decisions,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One check with a model of its own, fed as the observer feeds them.
    #[derive(Default)]
    pub(super) struct Rig<C> {
        pub check: C,
        pub model: ClusterModel,
    }

    impl<C: Check> Rig<C> {
        pub fn fact(&mut self, node: usize, fact: &TraceEvent) -> Found {
            let at = Duration::from_secs(60);
            let found = self.check.fact(Seen { node, at, fact, model: &self.model });
            self.model.fact(node, at, fact);
            found.or(self.check.after_fact(Seen { node, at, fact, model: &self.model }))
        }

        pub fn calm(&mut self, is_calm: bool) -> &mut Self {
            self.model.calm_since = is_calm.then_some(Duration::ZERO);
            self
        }

        pub fn started(&mut self, node: usize) {
            self.model.started(node, Duration::ZERO);
            self.check.started(node);
        }

        pub fn lost_folder(&mut self, node: usize) {
            self.model.lost_folder(node);
            self.check.lost_folder(node);
        }
    }
}
