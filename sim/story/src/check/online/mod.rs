//! The checks that examine each trace event while the run is in progress. To add one, write a file with a type that
//! implements [`Check`], and add it to the list below.

use std::time::Duration;

use matrixkv::{
    read_trace::ReadTraceEvent,
    types::{ShardId, TraceEvent},
};

use super::{ClusterModel, Invariant, Past, ReplicaKey};

/// A trace event, with the context that a check may use.
#[derive(Clone, Copy)]
pub(super) struct Seen<'a> {
    /// The node that reports it.
    pub node: usize,
    pub at: Duration,
    pub event: &'a TraceEvent,
    pub model: &'a ClusterModel,
}

/// The violated invariant and a description of the violation, if there is one.
pub(super) type Found = Option<(Invariant, String)>;

/// A check of trace events. It keeps only the state that the cluster model lacks.
pub(super) trait Check {
    /// Checks a trace event before it is applied to the model.
    fn on_event(&mut self, _seen: Seen) -> Found {
        None
    }

    /// Checks a trace event that reports which rows `node` read or dropped.
    fn claim(&mut self, _node: usize, _claim: &ReadTraceEvent, _model: &ClusterModel) -> Found {
        None
    }

    /// Returns the least that the model must know of the cluster's history for this check to be valid.
    fn required_past(&self) -> Past {
        Past::Diverged
    }

    /// Checks the model after the trace event has been applied to it.
    fn after_event(&mut self, _seen: Seen) -> Found {
        None
    }

    /// Called once all trace events of an instant have been reported.
    fn time_passes(&mut self) -> Found {
        None
    }

    /// Called when a node starts a new incarnation.
    fn started(&mut self, _node: usize) {}

    /// Called when a node's data directory is lost, or replaced by an old copy.
    fn lost_data_dir(&mut self, _node: usize) {}

    /// Called when all voters of a shard have lost their data directories, so that it restarts as a new Raft group.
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

            /// Visits the checks that are valid for this `past`.
            pub fn valid_in(&mut self, past: Past, mut visit: impl FnMut(&mut dyn Check)) {
                self.each(|check| {
                    if past <= check.required_past() {
                        visit(check);
                    }
                });
            }
        }
    };
}

// A report shows only the first violation. If one trace event fails two checks, this order decides which is shown.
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
    idle::PendingWork,
    views::Views,
    removals::Removals,
    beginning::Bootstrap,
    decisions::Decisions,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One check with its own model. It passes them trace events in the same order as the observer.
    #[derive(Default)]
    pub(super) struct Rig<C> {
        pub check: C,
        pub model: ClusterModel,
    }

    impl<C: Check> Rig<C> {
        pub fn on_event(&mut self, node: usize, event: &TraceEvent) -> Found {
            let at = Duration::from_secs(60);
            let found = self.check.on_event(Seen { node, at, event, model: &self.model });
            self.model.on_event(node, at, event);
            found.or(self.check.after_event(Seen { node, at, event, model: &self.model }))
        }

        pub fn calm(&mut self, is_calm: bool) -> &mut Self {
            self.model.calm_since = is_calm.then_some(Duration::ZERO);
            self
        }

        pub fn started(&mut self, node: usize) {
            self.model.started(node, Duration::ZERO);
            self.check.started(node);
        }

        pub fn lost_data_dir(&mut self, node: usize) {
            self.model.lost_data_dir(node);
            self.check.lost_data_dir(node);
        }
    }
}
