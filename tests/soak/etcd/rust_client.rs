//! The program of `rust-client.sh`. Its arguments are three endpoints: one for each of two contenders, and one for an observer.

use std::cell::Cell;
use std::time::Duration;

use etcd_client::{Client, Error, GetOptions, LockOptions, ObserveStream, ProclaimOptions, ResignOptions};
use tokio::time::sleep;

/// Longer than the script lets the program run, so that no expiry can stand in for a release.
const LEASE_SECONDS: i64 = 600;
/// How long a contender must stay blocked.
const BLOCKED_FOR: Duration = Duration::from_secs(1);
const INCREMENTS_EACH: u32 = 25;

#[derive(Clone)]
struct Contender {
    client: Client,
    lease: i64,
}

impl Contender {
    async fn connect(endpoint: &str) -> Result<Self, Error> {
        let mut client = Client::connect([endpoint], None).await?;
        let lease = client.lease_grant(LEASE_SECONDS, None).await?.id();
        Ok(Self { client, lease })
    }

    /// Returns the key that unlocks.
    async fn lock(mut self, name: &str) -> Result<Vec<u8>, Error> {
        let options = LockOptions::new().with_lease(self.lease);
        Ok(self.client.lock(name, Some(options)).await?.key().to_vec())
    }

    /// Reads and writes in two calls, so that only the lock prevents a lost update.
    async fn increment(mut self, is_held: &Cell<bool>) -> Result<(), Error> {
        for _ in 0..INCREMENTS_EACH {
            let key = self.clone().lock("counting").await?;
            assert!(!is_held.replace(true), "two contenders hold the lock");
            let count = read_counter(&mut self.client).await?;
            self.client.put("counter", (count + 1).to_string(), None).await?;
            is_held.set(false);
            self.client.unlock(key).await?;
        }
        Ok(())
    }
}

async fn read_counter(client: &mut Client) -> Result<u32, Error> {
    match client.get("counter", None).await?.kvs().first() {
        Some(pair) => Ok(pair.value_str()?.parse().expect("the counter is a number")),
        None => Ok(0),
    }
}

async fn queue_length(observer: &mut Client, name: &str) -> Result<i64, Error> {
    Ok(observer.get(format!("{name}/"), Some(GetOptions::new().with_prefix())).await?.count())
}

/// Returns when a second contender has been in the queue for `BLOCKED_FOR`.
async fn let_second_wait(observer: &mut Client, name: &str) -> Result<(), Error> {
    while queue_length(observer, name).await? < 2 {
        sleep(Duration::from_millis(20)).await;
    }
    sleep(BLOCKED_FOR).await;
    Ok(())
}

async fn lock(mut first: Contender, mut second: Contender, observer: &mut Client) -> Result<(), Error> {
    let key = first.clone().lock("door").await?;
    let waiting = tokio::spawn(second.clone().lock("door"));
    let_second_wait(observer, "door").await?;
    assert!(!waiting.is_finished(), "the second contender does not wait for the lock");
    first.client.unlock(key).await?;
    waiting.await.expect("the task does not panic")?;
    println!("an unlock passes the lock on");

    let waiting = tokio::spawn(first.clone().lock("door"));
    let_second_wait(observer, "door").await?;
    assert!(!waiting.is_finished(), "the first contender does not wait for the lock");
    second.client.lease_revoke(second.lease).await?;
    let key = waiting.await.expect("the task does not panic")?;
    first.client.unlock(key).await?;
    assert_eq!(queue_length(observer, "door").await?, 0, "a free lock has keys");
    println!("the end of a lease passes the lock on");
    Ok(())
}

async fn count(first: Contender, second: Contender, observer: &mut Client) -> Result<(), Error> {
    let is_held = Cell::new(false);
    tokio::try_join!(first.increment(&is_held), second.increment(&is_held))?;
    assert_eq!(read_counter(observer).await?, 2 * INCREMENTS_EACH, "updates under the lock are lost");
    println!("{} increments under the lock exclude each other", 2 * INCREMENTS_EACH);
    Ok(())
}

async fn expect_leader(observer: &mut Client, changes: &mut ObserveStream, value: &str) -> Result<(), Error> {
    let observed = changes.message().await?.expect("the observer's stream stays open");
    assert_eq!(observed.kv().expect("a leader has a key").value_str()?, value);
    assert_eq!(observer.leader("chief").await?.kv().expect("a leader has a key").value_str()?, value);
    Ok(())
}

async fn elect(mut first: Contender, mut second: Contender, observer: &mut Client) -> Result<(), Error> {
    let first_term = first.client.campaign("chief", "first", first.lease).await?.take_leader().expect("a leader key");
    let mut changes = observer.observe("chief").await?;
    expect_leader(observer, &mut changes, "first").await?;

    let mut candidate = second.clone();
    let waiting = tokio::spawn(async move { candidate.client.campaign("chief", "second", candidate.lease).await });
    let_second_wait(observer, "chief").await?;
    let as_first = ProclaimOptions::new().with_leader(first_term.clone());
    first.client.proclaim("still first", Some(as_first.clone())).await?;
    expect_leader(observer, &mut changes, "still first").await?;
    assert!(!waiting.is_finished(), "the second candidate does not wait for the leader");

    first.client.resign(Some(ResignOptions::new().with_leader(first_term))).await?;
    let second_term = waiting.await.expect("the task does not panic")?.take_leader().expect("a leader key");
    expect_leader(observer, &mut changes, "second").await?;
    let refusal = first.client.proclaim("deposed", Some(as_first)).await.expect_err("a former leader proclaims");
    assert!(refusal.to_string().contains("election: not leader"), "{refusal}");

    second.client.resign(Some(ResignOptions::new().with_leader(second_term))).await?;
    let refusal = observer.leader("chief").await.expect_err("a leader is left after both have resigned");
    assert!(refusal.to_string().contains("election: no leader"), "{refusal}");
    println!("two candidates lead in turn, and an observer sees it");
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let [first, second, third] = endpoints.as_slice() else { panic!("usage: rust-client ENDPOINT ENDPOINT ENDPOINT") };
    let mut observer = Client::connect([third], None).await?;
    lock(Contender::connect(first).await?, Contender::connect(second).await?, &mut observer).await?;
    count(Contender::connect(first).await?, Contender::connect(second).await?, &mut observer).await?;
    elect(Contender::connect(first).await?, Contender::connect(second).await?, &mut observer).await
}
