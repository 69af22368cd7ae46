//! Tests each rule of `src/protocols/etcd/README.md` in a situation that depends on it. The simulated cluster's oracle
//! also checks every test.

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
