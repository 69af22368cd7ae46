//! A program against the promised items of the crate `matrixkv`. Its patterns name every field and variant, so that a
//! new one fails to compile here as it would for a user. `testing.rs` has the retries of writes whose answers are lost.

use std::{assert_matches, path::Path, time::Duration};

use futures_util::{StreamExt, TryStreamExt, future::join_all};
use matrixkv::{
    client::{
        Client, Event, Failure, KEY_PATH, Keys, Leaders, Lock, Page, Rows, Start, Step, StepResult, Transaction, Txn,
        TxnResult, Versioned, Watch, When,
        http::{Answer, Connection, RequestError},
        key_path,
    },
    config::{Config, ConfigError, Warning, default_toml},
    env::{
        Env,
        real::{RealEnv, Tls, TlsFiles},
        within,
    },
};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const TASKS: usize = 16;
const WRITES: usize = 20;

/// `address` has the token of an administrator.
pub async fn main(address: &str) {
    single_keys(address).await;
    connection(address).await;
    environment(&RealEnv::new()).await;

    let client = Client::new([address]).with_timeout(Duration::from_secs(20)).with_retries(MINUTE);
    reverse_scans(&client).await;
    transactions(&client).await;
    watches(&client).await;
    shared(&client, "gathered/").await;
    shared(&client.clone().without_batches(), "single/").await;
    locks(&client).await.unwrap();
    election(&client).await.unwrap();

    // Nothing listens at the first address.
    let nodes = [&address.replace(":8080", ":1"), address];
    sessions(&Client::new(nodes).with_retries(MINUTE)).await;
    sessions(&Client::new(nodes).without_hints().with_retries(MINUTE)).await;
}

/// `folder` has the release's configurations.
pub fn configuration(folder: &Path) {
    let loaded: Result<(Config, Vec<Warning>), ConfigError> = Config::load(&folder.join("node0.toml"));
    let (config, _) = loaded.unwrap();
    assert_eq!(config.prophet.name, "node0");
    assert!(config.addr_raft.ends_with(":8081") && config.dir_data.is_absolute());
    assert!(Config::parse("addr-raft = 1", "wrong.toml").unwrap_err().to_string().contains("addr-raft"));

    // Changed in 0.2.0: an unknown key was only a warning.
    let error = Config::parse("addr-rfat = '127.0.0.1:1'", "misspelt.toml").unwrap_err();
    assert!(error.to_string().contains("addr-rfat"), "{error}");

    let (config, _) = Config::parse(&default_toml(), "default.toml").unwrap();
    assert!(config.limits.watchers_max > 0 && config.limits.watch_history_bytes > 0);
    assert!(config.limits.cut_pause_max > Duration::ZERO && config.limits.backup_history_bytes > 0);

    let text = "host = 'b'\npeers = ['a', 'b', 'c']\nshutdown-delay = '1m'\nlimits.scrub-interval = '1h'\n\
                disown-incarnation = 3\netcd.addr = 'b:2379'";
    let (config, warnings) = Config::parse(text, "peers.toml").unwrap();
    assert!(warnings.is_empty() && config.prophet.prophet_node && !config.hold_upgrade, "{warnings:?}");
    assert_eq!((config.host.as_deref(), config.bind, config.peers.len()), (Some("b"), None, 3));
    assert_eq!((config.addr_advertise_raft.as_str(), config.addr_advertise_client.as_str()), ("b:8081", "b:8082"));
    assert_eq!((config.shutdown_delay, config.limits.scrub_interval), (MINUTE, HOUR));
    assert_eq!(config.disown_incarnation, 3);
}

async fn single_keys(address: &str) {
    let client: Client = Client::new([address]);
    assert_eq!(client.set_if("program/a", [0xff], When::Absent).await, Ok(true));
    let Versioned { value, version } = client.get("program/a").await.unwrap().unwrap();
    assert_eq!(value[..], [0xff]);
    assert_eq!(client.delete_if("program/a", When::Version(version + 1)).await, Ok(false));
    assert_eq!(client.set_if("program/a", "1", When::Present).await, Ok(true));
    client.set_for("program/b", "2", HOUR).await.unwrap();
    let Page { rows, next } = client.scan("program/", 1).await.unwrap();
    assert_eq!(rows, [("program/a".into(), "1".into())]);
    assert!(next.is_some());

    let client = Client::with_env(RealEnv::connected(None, None), [address]);
    let path = key_path(b"program/b");
    assert!(path.starts_with(KEY_PATH));
    match client.request("GET", &path, None, &[]).await {
        Ok(Answer { status, tag, body }) => assert!(status == 200 && tag.is_some() && body == "2"),
        Err(RequestError::NotSent(why) | RequestError::Lost(why)) => panic!("{why}"),
    }
    client.delete("program/b").await.unwrap();
    assert_eq!(client.get("program/b").await, Ok(None));
    match client.set("", "no key").await.unwrap_err() {
        Failure::Invalid(_) => {}
        Failure::Unauthenticated(why) | Failure::Denied(why) | Failure::NotNow(why) | Failure::Unknown(why) => {
            panic!("{why}")
        }
    }

    let refused: Result<Tls, String> = Tls::read(TlsFiles { ca: "missing.pem".into(), own: None }, true);
    assert!(refused.is_err_and(|why| why.contains("missing.pem")));
}

async fn connection(address: &str) {
    let env = RealEnv::new();
    // The manual promises this second path to the same type.
    let mut connection: matrixkv::http::client::Connection = Connection::open(&env, address).await.unwrap();
    let answer = connection.request_with("PUT", "/kv/raw", Some(("if-none-match", "*")), b"v").await.unwrap();
    assert!(answer.version().is_some());
    assert_eq!(connection.exchange("GET", "/kv/raw", &[], &[]).await.unwrap().body(), "v");
    let answer: Answer = connection.request("GET", "/get?key=raw", &[]).await.unwrap();
    assert_eq!(answer.body, r#"{"key":"raw","value":"v","error":"","found":true}"#);
    assert!(!connection.is_closed());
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

async fn reverse_scans(client: &Client) {
    for key in ["order/1", "order/2", "order/3"] {
        client.set(key, "v").await.unwrap();
    }
    let page = client.scan_reverse(Keys::prefix("order/"), 2).await.unwrap();
    assert_eq!(Vec::from_iter(page.rows.iter().map(|(key, _)| &key[..])), [b"order/3", b"order/2"]);

    let mut rows = client.rows_reverse(Keys::prefix("order/"));
    for expected in [b"order/3", b"order/2", b"order/1"] {
        assert_eq!(&rows.row().await.unwrap().unwrap().0[..], expected);
    }
    assert!(rows.row().await.unwrap().is_none());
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

/// Tasks write at once through clones of one client, and the rows are read as a stream.
async fn shared(client: &Client, prefix: &str) {
    let keys = Vec::from_iter((0..TASKS).map(|task| format!("{prefix}{task:02}")));
    let write = |key: &String| {
        let (client, key) = (client.clone(), key.clone());
        tokio::spawn(async move { client.set(&key, &key).await.unwrap() })
    };
    for written in join_all(keys.iter().map(write)).await {
        written.unwrap();
    }
    let mut rows: Rows = client.rows(Keys::prefix(prefix));
    for key in &keys {
        assert_eq!(rows.row().await, Ok(Some((key.clone().into(), key.clone().into()))));
    }
    assert_eq!(rows.row().await, Ok(None));
    let some: Vec<_> = client.rows(Keys::range(&keys[1], &keys[4])).try_collect().await.unwrap();
    assert_eq!(some.len(), 3);
}

async fn locks(client: &Client) -> Result<(), Failure> {
    let first: Lock = client.lock("locks/report", MINUTE).await?;
    assert!(first.is_held() && client.try_lock("locks/report", MINUTE).await?.is_none(), "{first:?}");
    assert_eq!(client.get("locks/report").await?.unwrap().value, first.holder());
    let (token, guarded) = (first.token(), Txn::new().when_held(&first).then(Step::set("report", "done")));
    assert!(client.txn(&guarded).await?.is_then);
    assert!(first.unlock().await?);

    let second = client.lock("locks/report", Duration::from_secs(3)).await?;
    assert!(second.token() > token && !client.txn(&guarded).await?.is_then);
    client.delete("locks/report").await?;
    second.lost().await;
    assert!(!second.is_held() && !second.unlock().await?);
    Ok(())
}

async fn election(client: &Client) -> Result<(), Failure> {
    let mut leaders: Leaders = client.observe("leader").await?;
    assert_eq!(leaders.changed().await?, None);
    let leadership: Lock = client.campaign("leader", "10.0.0.7:9000", MINUTE).await?;
    assert_eq!(leaders.changed().await?, Some("10.0.0.7:9000".into()));
    assert_eq!(client.leader("leader").await?, Some("10.0.0.7:9000".into()));
    // Programs in other languages find the address after the first space.
    assert!(leadership.holder().ends_with(b" 10.0.0.7:9000"));
    drop(leadership);
    assert_eq!(leaders.changed().await?, None);
    Ok(())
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
    join_all((0..TASKS).map(writer)).await;
    assert_eq!(client.get("busy").await.unwrap().unwrap().value, (TASKS * WRITES).to_string());
    client.delete("busy").await.unwrap();
}
