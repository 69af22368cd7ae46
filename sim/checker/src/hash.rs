//! Hash tables with a fixed seed.
//!
//! Each table with a random seed changes the seed of the next one on its thread. The simulator checks a history while
//! its nodes run on that thread, so such tables would change the order in which the nodes iterate over theirs.

use std::hash::{BuildHasherDefault, DefaultHasher};

pub(crate) type HashMap<K, V> = std::collections::HashMap<K, V, BuildHasherDefault<DefaultHasher>>;
pub(crate) type HashSet<T> = std::collections::HashSet<T, BuildHasherDefault<DefaultHasher>>;
