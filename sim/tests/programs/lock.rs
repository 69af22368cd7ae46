//! A lock with a TTL can expire while its holder is paused or partitioned, without the holder noticing. The correct
//! version passes the lock's version as a fencing token, and the resource rejects tokens older than one it has seen.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use matrixkv::client::{Client, Step, Txn, When};
use matrixkv_sim::testing::{Sim, Test, TestEnv};

const TTL: Duration = Duration::from_secs(2);

/// A service outside of the cluster, such as a file server. The lock protects its number.
#[derive(Default)]
struct Resource {
    number: u64,
    increments: u64,
    newest_token: u64,
}

impl Resource {
    fn admits(&mut self, token: u64) -> bool {
        self.newest_token = self.newest_token.max(token);
        token == self.newest_token
    }
}

/// Tries to take the lock. Returns its version, which increases with each holder.
async fn acquire(client: &Client<TestEnv>, name: &str) -> Option<u64> {
    let take = Txn::new().when("lock", When::Absent).then(Step::set("lock", name).with_lifetime(TTL));
    client.txn(&take).await.ok().filter(|result| result.is_then)?;
    client.get("lock").await.ok()?.filter(|lock| lock.value == name).map(|lock| lock.version)
}

async fn work(sim: Sim, name: &str, resource: Arc<Mutex<Resource>>, is_fenced: bool) {
    let client = sim.client();
    while !sim.is_healed() {
        if let Some(version) = acquire(&client, name).await {
            let token = if is_fenced { version } else { 0 };
            let read = {
                let mut resource = resource.lock().unwrap();
                resource.admits(token).then_some(resource.number)
            };
            sim.sleep(Duration::from_millis(500)).await;
            if let Some(number) = read {
                let mut resource = resource.lock().unwrap();
                if resource.admits(token) {
                    resource.number = number + 1;
                    resource.increments += 1;
                }
            }
            // If this fails, the TTL frees the lock.
            let _ = client.delete_if("lock", When::Version(version)).await;
        }
        sim.sleep(Duration::from_millis(sim.random(100..400))).await;
    }
}

async fn no_increment_is_lost(sim: Sim, is_fenced: bool) {
    let resource = Arc::<Mutex<Resource>>::default();
    let workers = ["a", "b"].map(|name| {
        let resource = resource.clone();
        sim.machine(name, move |sim| work(sim, name, resource.clone(), is_fenced))
    });
    for worker in workers {
        worker.join().await;
    }
    let resource = resource.lock().unwrap();
    assert_eq!(resource.number, resource.increments, "two workers held the lock");
}

#[test]
fn a_lock_alone_has_two_holders() {
    super::must_fail("two workers held the lock", |sim| no_increment_is_lost(sim, false));
}

#[test]
fn a_fencing_token_keeps_the_old_holder_out() {
    Test::new().seeds(super::SEEDS).run(|sim| no_increment_is_lost(sim, true));
}
