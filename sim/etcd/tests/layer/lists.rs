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
