//! The additional clusters of a run: one bootstrapped after the first, one that runs on copied data directories next to
//! the original, and one restored from snapshots. Each is a world, with the same launcher, faults and checkers as the
//! first.
//!
//! A model follows a single history. So whenever history forks or is rewound, a new world with its own observer is
//! created.

use matrixkv::node::NodeOptions;

use super::{State, World, lock};
use crate::{
    check::{Intents, Past},
    env::Image,
    knobs::Knobs,
    record::Record,
};

/// The number of starts after which a node always runs the current build.
const UPGRADED: u64 = 3;

impl World {
    /// Creates a new cluster with empty data directories, on its own network.
    pub(crate) fn another(&self, knobs: Knobs) -> World {
        let record = self.record().of_other_clients(self.record().observer.another());
        self.adopt(World::founded(knobs, self.0.trace.clone(), record, self.0.began))
    }

    /// Creates a world for copies of the current data directories, whose node 0 has the network number `first`. If
    /// `first` is 0, each copy takes the addresses of its original, which must not run at the same time.
    pub(crate) fn fork(&self, first: usize) -> World {
        self.beside(first, self.record().of_other_clients(self.record().observer.fork()))
    }

    /// Creates a world that runs this world's data directories at other addresses.
    pub(crate) fn moved(&self, first: usize) -> World {
        self.beside(first, self.record().clone())
    }

    /// Creates a world for earlier copies of the data directories, at the same addresses. The clients' history
    /// continues.
    pub(crate) fn rewound(&self, past: Past) -> World {
        let observer = self.record().observer.another();
        let boundaries = Default::default();
        observer.intend(|intents| *intents = Intents { past, boundaries, ..self.model().intents.clone() });
        // The original world's model will not see the requests that follow.
        self.intend(|intents| intents.past = Past::Forked);
        self.beside(self.0.first, self.record().with_observer(observer))
    }

    fn beside(&self, first: usize, record: Record) -> World {
        let world =
            World::on(self.0.net.clone(), first, self.0.knobs.clone(), self.0.trace.clone(), record, self.0.began);
        world.nodes().iter_mut().for_each(|node| node.starts = UPGRADED);
        self.adopt(world)
    }

    fn adopt(&self, other: World) -> World {
        lock(&self.0.others).push(other.clone());
        other
    }

    /// Returns this world and all worlds derived from it.
    pub(super) fn with_others(&self) -> Vec<World> {
        std::iter::once(self.clone()).chain(lock(&self.0.others).iter().flat_map(World::with_others)).collect()
    }

    /// Replaces the data directory of the stopped `node` with `image`. With `may_be_refused`, the node is allowed to
    /// exit if its peers find the copy stale.
    pub(crate) fn give_data_dir(&self, node: usize, image: &Image, may_be_refused: bool) {
        let state = self.state(node);
        assert!(matches!(state, State::NotStarted | State::Down | State::Gone), "node{node} still runs");
        self.disk(node).put_back(image);
        self.expect_refusal(node, may_be_refused);
    }

    /// Sets whether `node` is allowed to exit because its peers find its data directory stale.
    pub(crate) fn expect_refusal(&self, node: usize, may_be_refused: bool) {
        self.nodes()[node].may_be_refused = may_be_refused;
    }

    /// Changes the options for the next starts of `node`.
    pub(crate) fn configure(&self, node: usize, edit: impl Fn(&mut NodeOptions) + Send + Sync + 'static) {
        self.nodes()[node].edits.push(std::sync::Arc::new(edit));
    }
}
