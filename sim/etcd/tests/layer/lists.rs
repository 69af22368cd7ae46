//! Lists and large values under a small `memory-max`.

use crate::support::*;

fn small_memory() -> Setup {
    Setup { config: "limits.memory-max = \"64MB\"", ..Setup::default() }
}

#[test]
fn lists_wait_for_memory_and_leave_some_to_a_get_of_another_keyspace() {
    run_with(small_memory(), async |cluster| {
        let large = "v".repeat(100 << 10);
        let busy = cluster.user(0, "busy");
        let quiet = cluster.user(0, "quiet");
        quiet.put("key", &large, 0).await.unwrap();
        for number in 0..9 {
            busy.put(&format!("key/{number}"), &large, 0).await.unwrap();
        }
        let lists = join_all((0..60).map(|_| async { busy.range(prefix("key/")).await.map(|list| list.kvs.len()) }));
        let gets = async {
            for _ in 0..9 {
                let (value, took) = timed(cluster, quiet.get("key")).await;
                assert!(value.is_ok() && took < millis(50), "{:?} after {took:?}", value.err());
            }
        };
        let (lists, ()) = join(lists, gets).await;
        assert_eq!(lists, vec![Ok(9); 60]);
    });
}

#[test]
fn a_client_that_does_not_read_its_lists_holds_up_no_other() {
    // The second iteration uses long lists.
    for keys in [9, 50] {
        run_with(small_memory(), async |cluster| {
            let (frozen, other) = (cluster.user(0, "frozen").on_one_connection(), cluster.user(0, "other"));
            for (number, client) in (0..keys).flat_map(|number| [(number, &frozen), (number, &other)]) {
                client.put(&format!("key/{number}"), &"v".repeat(100 << 10), 0).await.unwrap();
            }
            let request = prefix("key/");
            let _unread = join_all((0..20).map(|_| frozen.ask("KV/Range", &request))).await;
            sleep(secs(1)).await;
            let list = timeout(secs(1), other.range(prefix("key/"))).await.expect("the list waits");
            assert_eq!(list.map(|list| list.kvs.len()), Ok(keys));
        });
    }
}

#[test]
fn a_long_list_that_a_compaction_overtakes_says_so() {
    run_with(with_threshold(SMALL_PARTS), async |cluster| {
        let client = cluster.client(0);
        for number in 0..20 {
            client.put(&format!("key/{number}"), &"v".repeat(100), 0).await.unwrap();
        }
        let list = client.ask("KV/Range", &prefix("key/")).await.unwrap();
        client.delete("key/").await.unwrap();
        client.compact(client.put("other", "", 0).await.unwrap()).await.unwrap();
        sleep(secs(20)).await;
        assert_eq!(list.only::<RangeResponse>().await.err(), Some(Status::COMPACTED));
    });
}
