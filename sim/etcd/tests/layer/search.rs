//! Runs the first seeds of the randomized search. `matrixkv-sim hunt` runs further ones.

use matrixkv_base::planted::{Bug, plant};
use matrixkv_etcd_sim::search;

const SEEDS: u64 = 20;

#[test]
fn the_first_seeds_pass() {
    for seed in 0..SEEDS {
        assert_eq!(search(seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_keep_alive_that_is_confirmed_after_a_takeover_is_found() {
    plant(Some(Bug::EtcdConfirmAfterTakeover));
    let found = (0..SEEDS).find_map(|seed| search(seed).err()).expect("no seed has found it");
    assert!(found.contains("was promised until"), "{found}");
}
