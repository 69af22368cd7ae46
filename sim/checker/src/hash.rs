//! Hash tables with a fixed seed.
//!
//! Creating a randomly seeded table changes the seed of the next table on the same thread. The simulator checks
//! histories on the thread that runs its nodes, so random seeds here would change the iteration order of the nodes' own
//! tables.

use std::hash::{BuildHasherDefault, DefaultHasher};

pub(crate) type HashMap<K, V> = std::collections::HashMap<K, V, BuildHasherDefault<DefaultHasher>>;
pub(crate) type HashSet<T> = std::collections::HashSet<T, BuildHasherDefault<DefaultHasher>>;
