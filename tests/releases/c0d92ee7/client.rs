//! A program against the crate `matrixkv` of c0d92ee7, with the items that 28b82ad lacks. Its patterns name every field
//! and variant, so that a new one fails to compile here as it would for a user.

use std::{assert_matches, time::Duration};

use futures_util::StreamExt;
use matrixkv::{
    client::{
        Client, Event, Failure, Keys, Start, Step, StepResult, Transaction, Txn, TxnResult, Watch, When,
        http::Connection,
    },
    config::{Config, default_toml},
    env::real::RealEnv,
};

const HOUR: Duration = Duration::from_secs(3600);

pub async fn main(address: &str) {
    let client = Client::new([address]).with_timeout(Duration::from_secs(20)).with_retries(Duration::from_secs(60));
    transactions(&client).await;
    watches(&client).await;

    let env = RealEnv::new();
    let mut connection = Connection::open(&env, address).await.unwrap();
    let answer = connection.request_with("PUT", "/kv/raw", Some(("if-none-match", "*")), b"v").await.unwrap();
    assert!(answer.version().is_some());
    assert_eq!(connection.exchange("GET", "/kv/raw", &[], &[]).await.unwrap().body(), "v");

    let (config, _) = Config::parse(&default_toml(), "default.toml").unwrap();
    assert!(config.limits.watchers_max > 0 && config.limits.watch_history_bytes > 0);
    assert!(config.limits.cut_pause_max > Duration::ZERO);
}

async fn transactions(client: &Client) {
    let txn = Txn::new()
        .when("txn/a", When::Absent)
        .then(Step::set("txn/a", "x").with_lifetime(HOUR))
        .then(Step::append("txn/a", "y"))
        .then(Step::copy("txn/a", "txn/b"))
        .then(Step::expire("txn/b", None))
        .then(Step::add("txn/sum", -2))
        .otherwise(Step::get("txn/a"));
    let TxnResult { is_then, results, .. } = client.txn(&txn).await.unwrap();
    assert_eq!((is_then, results.unwrap()[4].number), (true, Some(-2i64)));

    let TxnResult { is_then, results, .. } = client.txn(&txn).await.unwrap();
    let StepResult { found, version, value, lifetime, number, .. } = results.unwrap().remove(0);
    assert_eq!((is_then, found, value, number), (false, true, Some("xy".into()), None));
    assert!(lifetime.is_some_and(|ttl| ttl > HOUR / 2));

    let unchanged = Txn::default().when("txn/a", When::Version(version.unwrap())).when_value("txn/b", "xy");
    assert!(client.txn(&unchanged.then(Step::delete("txn/a"))).await.unwrap().is_then);

    let moved = client.transact(|keys: Transaction<'_>| async move {
        let value = keys.get("txn/b").await?.unwrap();
        keys.delete("txn/b");
        keys.set("txn/c", &value);
        keys.set_for("txn/d", &value, HOUR);
        Ok::<_, Failure>(value)
    });
    assert_eq!(moved.await.unwrap(), "xy");
    assert_eq!(client.get("txn/b").await, Ok(None));

    client.delete_range(Keys::range("txn/c", "txn/d")).await.unwrap();
    assert_eq!(client.scan("txn/", 1).await.unwrap().rows, [("txn/d".into(), "xy".into())]);
}

async fn watches(client: &Client) {
    assert!(Keys::all().contains("k") && !Keys::one("k").contains("k2"));
    for start in [Start::Now, Start::List] {
        client.set("jobs/1", "old").await.unwrap();
        let mut watch = client.watch(Keys::prefix("jobs/"), start).await.unwrap();
        match start {
            Start::Now => {}
            Start::List => {
                assert_matches!(change(&mut watch).await, Event::Put { is_listed: true, .. });
                assert_eq!(change(&mut watch).await, Event::Listed);
            }
        }
        client.delete("jobs/1").await.unwrap();
        assert_eq!(change(&mut watch).await, Event::Delete("jobs/1".into()));

        let token: String = watch.token();
        drop(watch);
        client.set_for("jobs/2", "new", Duration::from_millis(20)).await.unwrap();
        let mut watch = client.resume_watch(&token).await.unwrap();
        match change(&mut watch).await {
            Event::Put { key, value, version, lifetime, is_listed } => {
                assert!(key == "jobs/2" && value == "new" && version > 0 && lifetime.is_some() && !is_listed);
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(change(&mut watch).await, Event::Expire("jobs/2".into()));

        client.set("jobs/3", "last").await.unwrap();
        assert_matches!(change(&mut watch).await, Event::Put { .. });
        client.delete_prefix("jobs/").await.unwrap();
        assert_eq!(change(&mut watch).await, Event::DeleteRange(Keys { start: "jobs/".into(), end: "jobs0".into() }));

        client.set("jobs/1", "for the stream").await.unwrap();
        assert_matches!(watch.next().await, Some(Ok(_)));
    }
}

/// The next event that does not depend on timing.
async fn change(watch: &mut Watch) -> Event {
    loop {
        match watch.event().await.unwrap() {
            Event::Position | Event::Interrupted(_) => {}
            Event::ReadAgain(keys) => panic!("changes of {keys:?} are lost"),
            event => return event,
        }
    }
}
