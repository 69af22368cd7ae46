//! Commits, the applier, and a full disk.

use bytes::Bytes;
use matrixkv_base::wire::{Edit, Program, Step, Ttl};
use matrixkv_etcd::fence_off_log_appliers;

use crate::support::*;

#[test]
fn a_late_commit_of_a_replaced_sequencer_changes_nothing() {
    run(async |cluster| {
        cluster.client(0).put("a", "first", 0).await.unwrap();
        applied(cluster).await;
        cluster.once(Fate::Hold(secs(9)), is_commit);
        let succeed = async {
            sleep(millis(200)).await;
            cluster.kill(0);
            depose_unnoticed(cluster).await;
        };
        join(cluster.client(0).put("a", "late", 0), succeed).await.0.unwrap_err();
        sleep(secs(10)).await;
        assert_eq!(cluster.client(2).get("a").await, Ok(Some("first".into())));
    });
}

#[test]
fn a_replaced_sequencer_answers_nothing_from_its_old_head() {
    run(async |cluster| {
        cluster.client(0).put("a", "", 0).await.unwrap();
        let succeed = async {
            depose_unnoticed(cluster).await;
            cluster.client(1).grant(7, 60).await.unwrap();
            assert!(cluster.now() < secs(10), "the old sequencer is still suspended");
            // The request is queued at the suspended node, so it is handled before any tick.
            cluster.client(0).time_to_live(7).await
        };
        let ((), left) = join(cluster.suspend(0, secs(10)), succeed).await;
        assert_ne!(left, Ok(-1));
    });
}

#[test]
fn a_late_part_of_a_failed_attempt_spares_the_committed_one() {
    run_with(with_threshold(SMALL_PARTS), async |cluster| {
        let client = cluster.client(0);
        let keys = || (0..9).map(|number| format!("key/{number}"));
        client.put("first", "", 0).await.unwrap();
        applied(cluster).await;
        let parts = layout().commit_part_row_key(0, 0, 0).slice(..layout().head_row_key().len());
        cluster.once(Fate::Postpone(secs(2)), move |access| access.is(Kind::Write, &parts));
        // Cancel the first attempt, because the routing would otherwise retry the refused write.
        timeout(millis(25), transact(&client, &puts(keys(), "failed"))).await.unwrap_err();
        transact(&client, &puts(keys(), "committed")).await.unwrap();
        sleep(secs(3)).await;
        let event = watch(&cluster.client(1), "key/0", 2).await.next::<WatchResponse>().await.unwrap().events.remove(0);
        assert_eq!(event.kv.unwrap().value, "committed");
    });
}

#[test]
fn a_late_write_of_an_applier_changes_no_row() {
    for has_successor in [false, true] {
        run_with(Setup::default(), async |cluster| {
            cluster.once(Fate::Postpone(secs(9)), is_applying);
            cluster.client(0).put("a", "old", 0).await.unwrap();
            sleep(millis(150)).await;
            if has_successor {
                cluster.kill(0);
                depose_unnoticed(cluster).await;
            }
            cluster.client(1).put("a", "new", 0).await.unwrap();
            applied(cluster).await;
            sleep(secs(10)).await;
            assert_eq!(cluster.client(2).get("a").await, Ok(Some("new".into())));
        });
    }
}

#[test]
fn a_replaced_applier_gets_no_new_token() {
    run(async |cluster| {
        // The old sequencer never learns that it was replaced, so its applier keeps retrying.
        let fate = |applies: bool| {
            move |access: &Access| match access.kind {
                Kind::Call if access.node == 1 => Fate::Refuse,
                Kind::Read if access.node == 0 => Fate::Hold(secs(60)),
                _ if access.node == 0 && is_applying(access) && !applies => Fate::Postpone(secs(600)),
                _ => Fate::Pass,
            }
        };
        cluster.client(0).put("a", "old", 0).await.unwrap();
        cluster.decide(fate(false));
        depose_unnoticed(cluster).await;
        cluster.client(1).put("a", "new", 0).await.unwrap();
        applied(cluster).await;
        cluster.decide(fate(true));
        sleep(secs(2)).await;
        assert_eq!(cluster.client(2).get("a").await, Ok(Some("new".into())));
    });
}

/// A tool from an older release does not know about lanes. It removes the applier row, and copies all other rows from
/// its backup.
#[test]
fn a_late_write_of_an_applier_does_not_enter_a_restored_keyspace() {
    run(async |cluster| {
        cluster.once(Fate::Hold(secs(3)), is_applying);
        cluster.client(0).put("a", "", 0).await.unwrap();
        sleep(secs(1)).await;
        cluster.kill(0);
        let write = |key, edit| Step::Write(key, edit, Ttl::Forever);
        cluster.tamper(|stored| {
            let copy = |lane: Bytes| write(lane.clone(), Edit::Put(stored.get(&lane).unwrap()));
            for then in [
                vec![write(layout().applier_id_key(), Edit::Remove)],
                layout().fencing_token_keys().map(copy).collect(),
            ] {
                stored.run(&fence_off_log_appliers(Program { then, ..Program::default() }));
            }
        });
        sleep(secs(3)).await;
        assert!(!has_row(cluster, &layout().current_value_key(b"a")));
    });
}

#[test]
fn a_compaction_spares_the_log_that_is_not_applied() {
    run(async |cluster| {
        let client = cluster.client(0);
        client.put("a", "", 0).await.unwrap();
        applied(cluster).await;
        // The applier still trims the log after a pass has failed on a full disk.
        client.put("b", "", 0).await.unwrap();
        cluster.decide(|access| if is_applying(access) { Fate::NoSpace } else { Fate::Pass });
        client.put("c", "", 0).await.unwrap();
        client.compact(cluster.head().revision).await.unwrap();
        sleep(secs(10)).await;
        assert!(cluster.head().applied < cluster.head().compacted - 1);
        assert_eq!(cluster.client(1).get("b").await, Ok(Some("".into())));
    });
}

#[test]
fn a_compaction_cures_a_full_disk() {
    run(async |cluster| {
        let client = cluster.client(0);
        for key in ["a", "b", "c"] {
            client.put(key, "", 0).await.unwrap();
        }
        applied(cluster).await;
        cluster.fill_disks(true);
        assert_eq!(client.put("d", "", 0).await, Err(Status::NO_SPACE));
        assert_eq!(client.delete("a").await, Ok(1));
        client.compact(cluster.head().revision).await.unwrap();
        until(cluster, "the history is removed", || !has_row(cluster, &layout().log_row_key(4))).await;
    });
}
