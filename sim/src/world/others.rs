//! The other clusters of a run: one that is founded after the first, copies of folders that run beside their originals,
//! and a cluster that returns from snapshots. Each is a world, with the same launcher, faults and judges as the first.
//!
//! A model follows one history. So wherever history forks or goes back, another world with another observer begins.

use matrixkv::node::NodeOptions;

use super::{State, World, lock};
use crate::{
    check::{Intents, Past},
    env::Image,
    knobs::Knobs,
    record::Record,
};

/// The starts after which a node has this build for good.
const UPGRADED: u64 = 3;

impl World {
    /// A new cluster with empty folders, on a network of its own.
    pub(crate) fn another(&self, knobs: Knobs) -> World {
        let record = self.record().of_other_clients(self.record().observer.another());
        self.adopt(World::founded(knobs, self.0.trace.clone(), record, self.0.began))
    }

    /// A world for copies of the folders as they are now, whose node 0 has the number `first` in the network. With 0
    /// each copy takes the addresses of its original, which must not run meanwhile.
    pub(crate) fn fork(&self, first: usize) -> World {
        self.beside(first, self.record().of_other_clients(self.record().observer.fork()))
    }

    /// A world for the folders of this one at other addresses.
    pub(crate) fn moved(&self, first: usize) -> World {
        self.beside(first, self.record().clone())
    }

    /// A world for folders of earlier moments, at the same addresses. The clients' history goes on.
    pub(crate) fn rewound(&self, past: Past) -> World {
        let observer = self.record().observer.another();
        let boundaries = Default::default();
        observer.intend(|intents| *intents = Intents { past, boundaries, ..self.model().intents.clone() });
        // This model hears nothing of the requests that follow.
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

    /// This world, and all that were made from it.
    pub(super) fn with_others(&self) -> Vec<World> {
        std::iter::once(self.clone()).chain(lock(&self.0.others).iter().flat_map(World::with_others)).collect()
    }

    /// Gives `node`, which does not run, a copy as its folder. With `may_be_refused` the node may exit because others
    /// know better.
    pub(crate) fn give_folder(&self, node: usize, image: &Image, may_be_refused: bool) {
        let state = self.state(node);
        assert!(matches!(state, State::NotStarted | State::Down | State::Gone), "node{node} still runs");
        self.disk(node).put_back(image);
        self.expect_refusal(node, may_be_refused);
    }

    /// Whether `node` may exit from now on because others know better.
    pub(crate) fn expect_refusal(&self, node: usize, may_be_refused: bool) {
        self.nodes()[node].may_be_refused = may_be_refused;
    }

    /// Changes the options for the next starts of `node`.
    pub(crate) fn configure(&self, node: usize, edit: impl Fn(&mut NodeOptions) + Send + Sync + 'static) {
        self.nodes()[node].edits.push(std::sync::Arc::new(edit));
    }
}
