//! A payment that is retried after a 504 or a broken connection may be booked twice. The correct version writes a
//! receipt in the same transaction, which makes the retry idempotent.

use std::time::Duration;

use matrixkv::{
    client::{Client, Failure, Step, Txn, When},
    env::Env,
};
use matrixkv_sim::testing::{Sim, Test};

/// Books a payment of 10, and retries until it succeeds. It is generic over `Env`, so the same code can run in
/// production.
async fn pay<E: Env>(env: &E, client: &Client<E>, order: u64, keeps_receipt: bool) {
    let mut txn = Txn::new().then(Step::add("balance", 10));
    if keeps_receipt {
        let receipt = format!("receipt/{order}");
        txn = txn.when(&receipt, When::Absent).then(Step::set(&receipt, "paid"));
    }
    loop {
        match client.txn(&txn).await {
            Ok(_) => return,
            // `Unknown` means that the transaction may have committed.
            Err(Failure::NotNow(_) | Failure::Unknown(_)) => env.sleep(Duration::from_millis(100)).await,
            Err(refusal) => panic!("{refusal}"),
        }
    }
}

async fn each_order_is_paid_once(sim: Sim, keeps_receipt: bool) {
    let (client, mut orders) = (sim.client(), 0);
    while !sim.is_healed() {
        pay(&sim.env(), &client, orders, keeps_receipt).await;
        orders += 1;
        sim.sleep(Duration::from_millis(200)).await;
    }
    sim.healed().await;
    let balance = client.with_retries(Duration::from_secs(30)).get("balance").await.unwrap().unwrap();
    assert_eq!(balance.value, (orders * 10).to_string(), "an order was paid twice");
}

#[test]
fn a_plain_retry_pays_twice() {
    super::must_fail("paid twice", |sim| each_order_is_paid_once(sim, false));
}

#[test]
fn a_retry_with_a_receipt_pays_once() {
    Test::new().seeds(super::SEEDS).run(|sim| each_order_is_paid_once(sim, true));
}
