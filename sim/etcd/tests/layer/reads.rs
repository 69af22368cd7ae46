//! The order of the steps of a read, and the key cache.

use matrixkv_etcd::{Message, rows::Head};

use crate::support::*;

#[test]
fn the_log_corrects_a_row_that_is_too_old() {
    run(async |cluster| {
        cluster.client(0).put("a", "old", 0).await.unwrap();
        applied(cluster).await;
        refuse(cluster, is_applying);
        cluster.client(0).put("a", "new", 0).await.unwrap();
        assert_eq!(cluster.client(1).get("a").await, Ok(Some("new".into())));
    });
}

/// Delays the read of the rows, or its response, while the key is deleted and the applied mark passes that deletion.
#[test]
fn a_read_takes_the_mark_before_the_rows_and_the_head_after_them() {
    for fate in [Fate::HoldAnswer(secs(4)), Fate::Hold(secs(4))] {
        run(async |cluster| {
            cluster.client(0).put("key/a", "", 0).await.unwrap();
            applied(cluster).await;
            cluster.once(fate, |access| access.node == 1 && access.is(Kind::Read, &layout().current_value_key(&[])));
            let delete = async {
                sleep(millis(300)).await;
                cluster.client(0).delete("key/").await.unwrap();
            };
            let (read, ()) = join(cluster.client(1).range(prefix("key/")), delete).await;
            assert_eq!(read.unwrap().count, 0);
        });
    }
}

#[test]
fn a_replica_that_lags_is_corrected_from_its_own_mark() {
    run(async |cluster| {
        // Split the shard, so that reading the head does not refresh the replica that holds the rows.
        cluster.rows(|stored| stored.split(layout().log_row_key(0)));
        let client = cluster.client(0);
        for number in 0..9 {
            client.put(&format!("key/{number}"), "", 0).await.unwrap();
            applied(cluster).await;
            // The node learns of the applied mark shortly after it is committed.
            sleep(millis(50)).await;
            assert_eq!(client.range(prefix("key/")).await.unwrap().count, number + 1);
        }
    });
}

#[test]
fn a_cached_key_does_not_hide_a_write_on_another_node() {
    // With small pages, a sync ends before the node's log tail has caught up with the head.
    for setup in [Setup::default(), with_threshold(("etcd-page-rows", 1))] {
        run_with(setup, async |cluster| {
            cluster.client(0).put("a", "old", 0).await.unwrap();
            cluster.client(1).get("a").await.unwrap();
            refuse(cluster, |access| is_applying(access) || access.node == 1);
            for _ in 0..30 {
                cluster.client(0).put("other", "", 0).await.unwrap();
            }
            cluster.client(0).put("a", "new", 0).await.unwrap();
            refuse(cluster, |access| is_applying(access) || access.kind == Kind::Call);
            assert_eq!(cluster.client(1).get("a").await, Ok(Some("new".into())));
        });
    }
}

#[test]
fn a_new_generation_drops_the_cache_and_cancels_the_watchers() {
    run(async |cluster| {
        let client = cluster.client(1);
        client.put("a", "old", 0).await.unwrap();
        applied(cluster).await;
        client.get("a").await.unwrap();
        let mut stream = watch(&client, "a", 0).await;
        // Simulate a tool that empties the keyspace but keeps its revision.
        let head = cluster.head();
        let head = Head { generation: 9, sequencer: 0, node: 0, commits: head.commits + 9, ..head };
        let changes =
            [(layout().head_row_key(), Some(head.encode_to_vec().into())), (layout().current_value_key(b"a"), None)];
        cluster.tamper(|stored| stored.write(changes));
        assert_eq!(client.get("a").await, Ok(None));
        assert!(stream.next::<WatchResponse>().await.unwrap().canceled);
    });
}

/// An older build may have written to a user's keyspace after `ctl etcd give`, and the user then keeps that keyspace.
#[test]
fn a_user_keeps_a_written_keyspace_while_another_request_caches_its_head() {
    run(async |cluster| {
        cluster.user(0, "app").put("k", "own", 0).await.unwrap();
        let owner_key = rows::default_keyspace_owner_key();
        cluster.tamper(|stored| stored.write([(owner_key.clone(), Some("app".into()))]));
        cluster.kill(1);
        cluster.start(1);
        cluster.once(Fate::HoldAnswer(secs(1)), move |access| access.node == 1 && access.is(Kind::Read, &owner_key));
        let client = cluster.user(1, "app");
        let overtaking = async {
            sleep(millis(200)).await;
            client.get("k").await
        };
        let (delayed, overtaking) = join(client.get("k"), overtaking).await;
        assert_eq!([delayed.unwrap(), overtaking.unwrap()], [Some("own".into()), Some("own".into())]);
    });
}
