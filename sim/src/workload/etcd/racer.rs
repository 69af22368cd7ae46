//! An HTTP client that writes keys in the etcd layer's range while the first etcd calls try to reserve that range.

use std::time::Duration;

use futures_util::future::join;
use matrixkv::{
    client::key_path,
    etcd_layer::{
        proto::{Empty, LeaseLeasesResponse},
        rows::RESERVED_RANGE_START,
    },
};

use super::{caller::Caller, may_be_torn};
use crate::{
    check::{Invariant, register::Fate},
    client::BACK_OFF,
    cluster::{Cluster, call::Call},
    world::World,
};

/// The number of steps in which the etcd call moves from the end of a write to its start.
const STEPS: u32 = 24;

/// Writes and deletes one key after another, each concurrently with an etcd call that tries to reserve the range. A
/// cluster reserves the range only once, so the race is aimed: each call starts a little earlier than the last, until
/// one just misses its key. A key whose write was acknowledged must stay accessible. Returns the path of a key that
/// may still exist, if there is one.
pub async fn race(mut caller: Caller, until: Duration) -> Option<String> {
    let world = &caller.world.clone();
    // The first write runs alone, to measure how long a write takes.
    let (mut step, mut took) = (0, None::<Duration>);
    while step <= STEPS && world.now() < until / 2 {
        let path = key_path(&[RESERVED_RANGE_START, format!("racer/{step}").as_bytes()].concat());
        let (began, node) = (world.now(), caller.rng.nonzero_id());
        let write = async { (Call::new("PUT", &path, "plain").to_any(world, node).await, world.now() - began) };
        let reserve = async {
            let Some(took) = took else { return };
            world.sleep_until(began + took * (STEPS - step) / STEPS).await;
            // The next write shows whether this call reserved the range.
            let _ = caller.call::<LeaseLeasesResponse>("Lease/LeaseLeases", &Empty {}).await;
        };
        let ((put, duration), ()) = join(write, reserve).await;
        match put.fate(world.now()) {
            Fate::Done(_) => {
                world.record().count("plain keys before the reservation", 1);
                if !delete_acknowledged(world, &path, node, until).await {
                    return Some(path);
                }
                (step, took) = (step + 1, Some(duration));
            }
            Fate::Open | Fate::Over(_) => return Some(path),
            Fate::Refused if put.status() == Some(403) => break,
            Fate::Refused => world.sleep_until(world.now() + BACK_OFF.1).await,
        }
    }
    None
}

/// Keeps deleting the key at `path` until the range is reserved. A write with an unknown outcome may take effect after
/// any deletion, and would lock the etcd clients out for good. After `until` no other client tries to reserve the range,
/// so this one does.
pub async fn delete_until_reserved(mut caller: Caller, path: Option<String>, until: Duration) {
    let (Some(path), world) = (path, &caller.world.clone()) else { return };
    let deletion = Call::new("DELETE", path, "");
    while world.now() < until + World::SETTLES_WITHIN {
        let is_late = world.now() >= until;
        let response = deletion.to_any(world, caller.rng.nonzero_id()).await;
        if response.status() == Some(403) {
            return;
        }
        if is_late && caller.call::<LeaseLeasesResponse>("Lease/LeaseLeases", &Empty {}).await.is_ok() {
            return;
        }
        world.sleep_until(world.now() + BACK_OFF.1).await;
    }
}

/// Deletes a key whose write was acknowledged. Returns false if that has not succeeded by `until`.
async fn delete_acknowledged(world: &World, path: &str, mut node: u64, until: Duration) -> bool {
    let mut may_be_deleted = false;
    while world.now() < until {
        let deletion = Call::new("DELETE", path, "").to_any(world, node).await;
        match deletion.fate(world.now()) {
            Fate::Done(_) => return true,
            Fate::Open | Fate::Over(_) => may_be_deleted = true,
            Fate::Refused if deletion.status() == Some(403) => {
                if !may_be_deleted && !may_be_torn(world) {
                    let why = format!("etcd: the reservation hides the acknowledged write of {path}");
                    world.record().violation(Invariant::Durable, world.now(), why);
                }
                return true;
            }
            Fate::Refused => {}
        }
        node = node.wrapping_add(1);
        world.sleep_until(world.now() + BACK_OFF.0).await;
    }
    false
}
