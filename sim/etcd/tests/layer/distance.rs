//! Counts round trips in simulated time.

use crate::support::*;

fn key(number: u64) -> String {
    format!("key/{number:04}")
}

async fn round_trips<T>(cluster: &Cluster, call: impl Future<Output = Result<T, Status>>) -> u32 {
    let (outcome, took) = timed(cluster, call).await;
    assert_eq!(outcome.err(), None);
    took.div_duration_f64(Setup::default().round_trip) as u32
}

/// Returns the fewest round trips of three attempts. A single attempt may wait for the sequencer's tick, or be the
/// first access to a shard.
async fn fewest<T>(cluster: &Cluster, call: impl AsyncFn(u64) -> Result<T, Status>) -> u32 {
    let mut fewest = u32::MAX;
    for number in 0..3 {
        fewest = fewest.min(round_trips(cluster, call(number)).await);
    }
    fewest
}

#[test]
fn a_request_that_misses_the_cache_takes_one_round_trip() {
    run(async |cluster| {
        let client = cluster.client(0);
        transact(&client, &puts((0..99).map(key), "")).await.unwrap();
        applied(cluster).await;
        let get = |key: String| RequestOp {
            request_range: Some(RangeRequest { key: key.into(), ..RangeRequest::default() }),
            ..RequestOp::default()
        };
        let gets =
            |number| TxnRequest { success: vec![get(key(500 + number)), get(key(600 + number))], ..Default::default() };
        let page = |number| RangeRequest { key: key(10 * number).into(), limit: 10, revision: 2, ..prefix("key/") };
        let counts = [
            ("put", fewest(cluster, async |number| client.put(&key(100 + number), "", 0).await).await),
            ("get", fewest(cluster, async |number| client.get(&key(200 + number)).await).await),
            ("gets", fewest(cluster, async |number| transact(&client, &gets(number)).await).await),
            ("list", fewest(cluster, async |_| client.range(RangeRequest { limit: 10, ..prefix("key/") }).await).await),
            ("pages", fewest(cluster, async |number| client.range(page(number)).await).await),
        ];
        assert!(counts.iter().all(|(_, count)| *count == 1), "{counts:?}");
    });
}

#[test]
fn watches_that_come_together_share_a_round_trip() {
    run(async |cluster| {
        let client = cluster.client(1);
        let revision = client.put("a", "", 0).await.unwrap();
        let mut stream = watch(&client, "a", 0).await;
        (0..60).for_each(|number| stream.send(&create_watch(&key(number), revision)));
        let together = async {
            for _ in 0..60 {
                assert!(stream.next::<WatchResponse>().await?.created);
            }
            Ok(())
        };
        assert!(round_trips(cluster, together).await <= 2);
    });
}

/// Returns the revision that four clients reach in five seconds with `shards` shards. Each transaction puts 16 keys.
fn revisions_in(shards: u64) -> i64 {
    const KEYS: u64 = 2000;
    // With these thresholds, one second of writes exceeds the applier's maximum lag.
    let setup = Setup { thresholds: vec![("etcd-tail-bytes", 1 << 20), ("etcd-apply-keys", 100)], ..Setup::default() };
    let write = async |cluster: &Cluster, caller: u64| {
        let mut rng = matrixkv_base::types::Rng::new(caller);
        while cluster.now() < secs(5) {
            let first = rng.below(KEYS / 16);
            let keys = (0..16).map(|place| key(first + place * KEYS / 16));
            transact(&cluster.client(0), &puts(keys, "")).await.unwrap();
        }
    };
    let count = simulate(setup, async |cluster| {
        for shard in 1..shards {
            cluster.rows(|stored| stored.split(layout().current_value_key(key(shard * KEYS / shards).as_bytes())));
        }
        join_all((0..4).map(|caller| write(cluster, caller))).await;
        cluster.head().revision
    });
    count.unwrap()
}

#[test]
fn a_keyspace_in_many_shards_takes_as_many_writes_as_in_one() {
    let counts = [1, 16, 200].map(revisions_in);
    assert!(counts.iter().all(|count| *count * 10 >= counts[0] * 9), "{counts:?}");
}

#[test]
fn a_compaction_costs_what_it_removes() {
    const SHARDS: i64 = 200;
    // With this threshold, writes block as soon as the applier pauses for a second.
    run_with(with_threshold(("etcd-tail-bytes", 4000)), async |cluster| {
        let client = cluster.client(0);
        (1..=SHARDS).for_each(|revision| cluster.rows(|stored| stored.split(layout().log_row_key(revision))));
        while client.put("a", "", 0).await.unwrap() < SHARDS {}
        let compact = async || {
            applied(cluster).await;
            let (revision, began) = (cluster.head().revision, cluster.now());
            client.compact(revision).await.unwrap();
            while has_row(cluster, &layout().log_row_key(revision - 1)) {
                assert!(round_trips(cluster, client.put("a", "", 0)).await < 20, "a write waits");
            }
            cluster.now() - began
        };
        let first = compact().await;
        assert!(first < secs(3) + 15 * SHARDS as u32 * Setup::default().round_trip, "{first:?}");
        // The first compaction has emptied these shards, so the second one must skip them.
        let second = compact().await;
        assert!(second < secs(3) + 50 * Setup::default().round_trip, "{second:?}");
        // A new sequencer has to scan the empty shards once.
        cluster.elect(1, &[]);
        until(cluster, "the sequencer moves", || cluster.sequencer() == Some(1)).await;
        while client.put("a", "", 0).await.is_err() {}
        compact().await;
    });
}
