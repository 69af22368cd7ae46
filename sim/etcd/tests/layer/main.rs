//! The rules of `src/protocols/etcd/README.md`, each in a situation that needs it. The oracle of the double judges each test too.

mod distance;
mod failovers;
mod leases;
mod lists;
mod locks;
mod reads;
mod restores;
mod search;
mod support;
mod watches;
mod writes;
