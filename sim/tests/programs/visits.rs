//! The example of the README.

use std::time::Duration;

use matrixkv::client::{Step, Txn};
use matrixkv_sim::testing::Test;

#[test]
fn each_visit_counts_once() {
    Test::new().seeds(0..20).run(|sim| async move {
        let client = sim.client().with_retries(Duration::from_secs(60));
        let mut visits = 0;
        while !sim.is_healed() {
            client.txn(&Txn::new().then(Step::add("visits", 1))).await.unwrap();
            visits += 1;
            sim.sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(client.get("visits").await.unwrap().unwrap().value, visits.to_string());
    });
}
