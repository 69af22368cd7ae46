//! A program against the crate `matrixkv` of 819765a0, with the items that bce6fbf1 lacks.

use std::time::Duration;

use futures_util::{TryStreamExt, future::join_all};
use matrixkv::{
    client::{Client, Failure, Keys, Leaders, Lock, Rows, Step, Txn},
    config::Config,
};

const MINUTE: Duration = Duration::from_secs(60);
const TASKS: usize = 16;

pub async fn main(address: &str) {
    let client = Client::new([address]).with_retries(MINUTE);
    shared(&client, "gathered/").await;
    shared(&client.clone().without_batches(), "single/").await;
    locks(&client).await.unwrap();
    election(&client).await.unwrap();

    let text = "host = 'b'\npeers = ['a', 'b', 'c']\ndisown-incarnation = 3\netcd.addr = 'b:2379'";
    let (config, warnings) = Config::parse(text, "etcd.toml").unwrap();
    assert!(warnings.is_empty() && config.disown_incarnation == 3, "{warnings:?}");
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
