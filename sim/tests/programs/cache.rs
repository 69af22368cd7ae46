//! A cache follows its keys with a watch. When the cluster can no longer deliver some changes, it sends `read-again`
//! and lists the keys again. A listing has no deletions, so a cache that ignores the event keeps deleted keys forever.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use matrixkv::client::{Event, Keys, Start};
use matrixkv_sim::testing::{Sim, Test};

type Cache = Arc<Mutex<BTreeMap<Bytes, Bytes>>>;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn follow(sim: Sim, cache: Cache, reads_again: bool) {
    // A crashed machine restarts with empty memory.
    cache.lock().unwrap().clear();
    let mut watch = sim.client().with_retries(TIMEOUT).watch(Keys::prefix("price/"), Start::List).await.unwrap();
    loop {
        let event = watch.event().await.unwrap();
        let mut cache = cache.lock().unwrap();
        match event {
            Event::Put { key, value, .. } => drop(cache.insert(key, value)),
            Event::Delete(key) | Event::Expire(key) => drop(cache.remove(&key)),
            Event::DeleteRange(keys) => cache.retain(|key, _| !keys.contains(key)),
            Event::ReadAgain(keys) if reads_again => cache.retain(|key, _| !keys.contains(key)),
            _ => {}
        }
    }
}

async fn the_cache_ends_as_the_cluster(sim: Sim, reads_again: bool) {
    let cache = Cache::default();
    let followed = cache.clone();
    sim.machine("cache", move |sim| follow(sim, followed.clone(), reads_again));
    let (client, mut number) = (sim.client().with_retries(TIMEOUT), 0);
    while !sim.is_healed() {
        client.set(format!("price/{}", number + 3), "9".repeat(200)).await.unwrap();
        client.delete(format!("price/{number}")).await.unwrap();
        number += 1;
        sim.sleep(Duration::from_millis(200)).await;
    }
    sim.healed().await;
    let rows = BTreeMap::from_iter(client.scan("price/", 100).await.unwrap().rows);
    let deadline = sim.now() + Duration::from_secs(20);
    while *cache.lock().unwrap() != rows {
        assert!(sim.now() < deadline, "the cache is stale");
        sim.sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn a_cache_that_ignores_read_again_keeps_deleted_keys() {
    super::must_fail("the cache is stale", |sim| the_cache_ends_as_the_cluster(sim, false));
}

#[test]
fn a_cache_that_reads_again_catches_up() {
    Test::new().seeds(super::SEEDS).run(|sim| the_cache_ends_as_the_cluster(sim, true));
}
