//! Clients of HTTP that write keys in the range of the etcd layer while the first calls try to reserve it.

use std::time::Duration;

use matrixkv::{client::key_path, etcd_layer::rows::RESERVED, types::Rng};

use super::may_be_torn;
use crate::{
    check::{Invariant, register::Fate},
    client::BACK_OFF,
    cluster::call::Call,
    knobs::{millis, seeded_rng},
    world::World,
};

/// Keys that one client writes at most. Each keeps etcd's clients out until it is deleted.
const KEYS_MAX: usize = 20;
/// The longest time between the deletion of a key and the next write.
const PAUSE_MAX: Duration = Duration::from_millis(40);

/// Writes and deletes one key after the other, until the range is reserved. A key whose write was acknowledged must stay
/// in reach until it is deleted.
pub async fn race_until(world: World, number: usize, until: Duration) {
    let mut rng = seeded_rng(world.knobs().seed, &format!("etcd racer{number}"));
    let mut written = 0;
    while written < KEYS_MAX && world.now() < until {
        let path = key_path(&[RESERVED, format!("racer{number}/{written}").as_bytes()].concat());
        let put = Call::new("PUT", &path, "plain").to_any(&world, rng.id()).await;
        match put.fate(world.now()) {
            Fate::Done(_) => {
                written += 1;
                world.record().count("plain keys before the reservation", 1);
                delete_acknowledged(&world, &path, rng.id(), until).await;
            }
            Fate::Open | Fate::Over(_) => return delete_until_reserved(&world, &path, &mut rng, until).await,
            Fate::Refused if put.status() == Some(403) => return,
            Fate::Refused => {}
        }
        world.sleep_until(world.now() + rng.duration(millis(1), PAUSE_MAX)).await;
    }
}

/// A write with an unknown outcome may come after any deletion, and would then keep etcd's clients out for good.
async fn delete_until_reserved(world: &World, path: &str, rng: &mut Rng, until: Duration) {
    while world.now() < until && Call::new("DELETE", path, "").to_any(world, rng.id()).await.status() != Some(403) {
        world.sleep_until(world.now() + BACK_OFF.1).await;
    }
}

async fn delete_acknowledged(world: &World, path: &str, mut node: u64, until: Duration) {
    let mut may_be_deleted = false;
    while world.now() < until {
        let deletion = Call::new("DELETE", path, "").to_any(world, node).await;
        match deletion.fate(world.now()) {
            Fate::Done(_) => return,
            Fate::Open | Fate::Over(_) => may_be_deleted = true,
            Fate::Refused if deletion.status() == Some(403) => {
                if !may_be_deleted && !may_be_torn(world) {
                    let why = format!("etcd: the reservation hides the acknowledged write of {path}");
                    world.record().violation(Invariant::Durable, world.now(), why);
                }
                return;
            }
            Fate::Refused => {}
        }
        node = node.wrapping_add(1);
        world.sleep_until(world.now() + BACK_OFF.0).await;
    }
}
