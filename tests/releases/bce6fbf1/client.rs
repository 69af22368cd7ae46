//! A program against the crate `matrixkv` of bce6fbf1, with the items that c0d92ee7 lacks. `testing.rs` has the retries
//! of writes whose answers are lost.

use std::time::Duration;

use futures_util::future::join_all;
use matrixkv::{
    client::{Client, Step, Txn, When},
    config::Config,
    env::{Env, real::RealEnv, within},
};

const MINUTE: Duration = Duration::from_secs(60);
const WRITERS: u32 = 16;
const WRITES: u32 = 20;

pub async fn main(address: &str) {
    // Nothing listens at the first address.
    let nodes = [&address.replace(":8080", ":1"), address];
    sessions(&Client::new(nodes).with_retries(MINUTE)).await;
    sessions(&Client::new(nodes).without_hints().with_retries(MINUTE)).await;
    environment(&RealEnv::new()).await;

    let text = "host = 'b'\npeers = ['a', 'b', 'c']\nshutdown-delay = '1m'\nlimits.scrub-interval = '1h'";
    let (config, warnings) = Config::parse(text, "peers.toml").unwrap();
    assert!(warnings.is_empty() && config.prophet.prophet_node && !config.hold_upgrade, "{warnings:?}");
    assert_eq!((config.host.as_deref(), config.bind, config.peers.len()), (Some("b"), None, 3));
    assert_eq!((config.addr_advertise_raft.as_str(), config.addr_advertise_client.as_str()), ("b:8081", "b:8082"));
    assert_eq!((config.shutdown_delay, config.limits.scrub_interval), (MINUTE, 60 * MINUTE));
}

/// One key takes more writes with retries than it could remember idempotency keys.
async fn sessions(client: &Client) {
    assert_eq!(client.set_if("busy", "0", When::Absent).await, Ok(true));
    assert_eq!(client.set_if("busy", "0", When::Absent).await, Ok(false));
    let add = Txn::new().then(Step::add("busy", 1));
    let writer = async |_| {
        for _ in 0..WRITES {
            assert!(client.txn(&add).await.unwrap().is_then);
        }
    };
    join_all((0..WRITERS).map(writer)).await;
    assert_eq!(client.get("busy").await.unwrap().unwrap().value, (WRITERS * WRITES).to_string());
    client.delete("busy").await.unwrap();
}

/// Code that is generic over `Env`, as a program writes it for `matrixkv_sim::testing`.
async fn environment<E: Env>(env: &E) {
    let (began, (sender, receiver)) = (env.now(), tokio::sync::oneshot::channel());
    let pause = env.sleep(Duration::from_millis(1));
    env.spawn("sender", async move {
        pause.await;
        sender.send(()).unwrap();
    });
    assert_eq!(within(env, MINUTE, receiver).await, Some(Ok(())));
    assert_eq!(within(env, Duration::from_millis(1), std::future::pending::<()>()).await, None);
    assert!(env.now() > began && env.unix_time() > MINUTE && env.rng().below(10) < 10);
}
