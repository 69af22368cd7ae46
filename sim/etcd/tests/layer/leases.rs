//! Leases across handovers and failovers of their sequencer.

use crate::support::*;

#[test]
fn no_keep_alive_is_confirmed_after_a_takeover() {
    run(async |cluster| {
        cluster.client(0).grant(7, 20).await.unwrap();
        // Refuse node 1's calls, or its request to resign would be queued at the suspended node too.
        refuse(cluster, |access| access.node == 1 && access.kind == Kind::Call);
        let renew = async {
            depose_unnoticed(cluster).await;
            sleep(secs(14) - cluster.now()).await;
            cluster.client(0).keep_alive(7).await
        };
        let ((), renewed) = join(cluster.suspend(0, secs(15)), renew).await;
        assert_eq!(renewed, Ok(20));
        assert!(until(cluster, "the lease ends", || !has_row(cluster, &layout().lease_key(7))).await > secs(19));
    });
}

#[test]
fn without_checkpoints_a_failover_gives_a_lease_its_full_ttl() {
    run_with(Setup { config: "etcd.lease-checkpoints = false", ..Setup::default() }, async |cluster| {
        cluster.client(0).grant(7, 20).await.unwrap();
        sleep(secs(10)).await;
        cluster.kill(0);
        depose_unnoticed(cluster).await;
        assert_eq!(cluster.client(1).time_to_live(7).await, Ok(19));
    });
}

#[test]
fn a_move_keeps_the_time_that_a_lease_has_left_and_each_renewal() {
    run(async |cluster| {
        cluster.client(0).grant(7, 20).await.unwrap();
        cluster.client(0).grant(8, 20).await.unwrap();
        sleep(secs(10)).await;
        // Delay the successor's commit, so that the head still names the old sequencer after it has resigned.
        cluster.once(Fate::Hold(secs(2)), |access| access.node == 1 && is_commit(access));
        cluster.elect(1, &[]);
        while cluster.sequencer() == Some(0) {
            // The keep-alive may fail, but if it is confirmed, the successor must know about it.
            let _ = timeout(millis(300), cluster.client(0).keep_alive(8)).await;
        }
        assert!((6..=10).contains(&cluster.client(1).time_to_live(7).await.unwrap()));
        until(cluster, "the lease ends", || !has_row(cluster, &layout().lease_key(8))).await;
    });
}

#[test]
fn a_lease_ends_although_its_only_client_has_died_with_the_sequencer() {
    run(async |cluster| {
        sleep(secs(3)).await;
        cluster.client(0).grant(7, 8).await.unwrap();
        cluster.kill(0);
        cluster.elect(1, &[]);
        assert!(until(cluster, "the lease ends", || !has_row(cluster, &layout().lease_key(7))).await < secs(11));
    });
}

#[test]
fn a_sequencer_that_starts_again_on_its_node_keeps_the_timers() {
    run(async |cluster| {
        cluster.client(0).grant(7, 60).await.unwrap();
        sleep(secs(30)).await;
        let name = cluster.head().sequencer;
        cluster.once(Fate::Refuse, is_commit);
        cluster.client(0).put("a", "", 0).await.unwrap();
        assert_ne!(cluster.head().sequencer, name);
        assert!(cluster.client(0).time_to_live(7).await.unwrap() <= 30);
    });
}

/// Kills the sequencer, and waits for its successor.
async fn fail_over(cluster: &Cluster) {
    let old = cluster.sequencer().unwrap();
    cluster.kill(old);
    cluster.elect((old + 1) % NODES, &[]);
    while cluster.client((old + 1) % NODES).put("successor", "", 0).await.is_err() {}
    cluster.start(old);
}

#[test]
fn a_lease_ends_through_repeated_failovers_and_stalls() {
    for stalls in [false, true] {
        run(async |cluster| {
            cluster.client(0).grant(7, 60).await.unwrap();
            for _ in 0..4 {
                sleep(secs(12)).await;
                if stalls {
                    refuse(cluster, |_| true);
                    sleep(secs(2)).await;
                    heal(cluster);
                } else {
                    fail_over(cluster).await;
                }
            }
            until(cluster, "the lease ends", || !has_row(cluster, &layout().lease_key(7))).await;
            assert!(cluster.now() < secs(80), "{:?}", cluster.now());
        });
    }
}

/// Each sequencer's term is shorter than the TTL, and shorter than the holder's grace period for reconnecting.
#[test]
fn failovers_in_quick_succession_end_each_abandoned_lease_and_no_other() {
    for (ttl, term) in [(2, millis(700)), (5, secs(3)), (10, secs(4)), (10, millis(700)), (20, secs(4))] {
        run(async |cluster| {
            cluster.client(0).grant(7, ttl).await.unwrap();
            cluster.client(0).grant(8, ttl).await.unwrap();
            let mut served = Duration::ZERO;
            while has_row(cluster, &layout().lease_key(7)) {
                // Up to half of each term is not checkpointed. The first failover renews the lease, and the last ones
                // add five seconds.
                assert!(served < 2 * (secs(ttl as u64 + 5) + term), "a lease of {ttl} s has lasted for {served:?}");
                sleep(term).await;
                served += term;
                fail_over(cluster).await;
                assert_eq!(cluster.client(cluster.sequencer().unwrap()).keep_alive(8).await, Ok(ttl));
            }
        });
    }
}

#[test]
fn a_lease_does_not_end_while_its_holder_cannot_clear_the_checkpoint() {
    run(async |cluster| {
        cluster.client(0).grant(7, 3).await.unwrap();
        fail_over(cluster).await;
        sleep(millis(500)).await;
        refuse(cluster, |access| access.keys.contains(&layout().lease_key(7)));
        sleep(secs(10)).await;
        heal(cluster);
        sleep(secs(1)).await;
        assert_eq!(cluster.client(1).keep_alive(7).await, Ok(3));
    });
}

#[test]
fn a_keep_alive_clears_the_checkpoint_before_it_is_confirmed_also_on_a_full_disk() {
    run(async |cluster| {
        cluster.client(0).grant(7, 60).await.unwrap();
        let granted = cluster.rows(|stored| stored.get(&layout().lease_key(7)));
        sleep(secs(40)).await;
        assert_ne!(cluster.rows(|stored| stored.get(&layout().lease_key(7))), granted);
        cluster.fill_disks(true);
        assert_eq!(cluster.client(1).keep_alive(7).await, Ok(60));
        cluster.fill_disks(false);
        fail_over(cluster).await;
        assert_eq!(cluster.client(1).time_to_live(7).await, Ok(59));
    });
}

#[test]
fn a_holder_has_time_to_reconnect() {
    run(async |cluster| {
        cluster.client(0).grant(7, 60).await.unwrap();
        sleep(millis(59_500)).await;
        fail_over(cluster).await;
        assert_eq!(cluster.client(1).time_to_live(7).await, Ok(4));
    });
}

/// The snapshot contains a lease checkpoint that a later keep-alive has cleared.
#[test]
fn a_restore_and_a_recovery_ignore_checkpoints() {
    for is_recovery in [false, true] {
        run(async |cluster| {
            cluster.client(0).grant(7, 60).await.unwrap();
            sleep(secs(40)).await;
            let snapshot = cluster.rows(|stored| stored.now());
            cluster.client(0).keep_alive(7).await.unwrap();
            let take_back = |stored: &mut Rows| stored.take_back(&layout().head_row_key(), snapshot);
            if is_recovery {
                cluster.recover(take_back)
            } else {
                cluster.restore(take_back)
            }
            while cluster.client(0).get("any").await.is_err() {}
            assert_eq!(cluster.client(0).time_to_live(7).await, Ok(59));
        });
    }
}

#[test]
fn expiries_that_fill_each_round_take_turns_with_writes() {
    run_with(with_threshold(SMALL_PARTS), async |cluster| {
        let client = cluster.client(0);
        join_all((1..=60).map(|id| client.grant(id, 9))).await;
        for id in 1..=60 {
            client.put(&format!("key/{id}"), &"v".repeat(50), id).await.unwrap();
        }
        until(cluster, "the first lease ends", || (1..=60).any(|id| !has_row(cluster, &layout().lease_key(id)))).await;
        client.put("other", "", 0).await.unwrap();
        assert!((1..=60).filter(|id| has_row(cluster, &layout().lease_key(*id))).count() > 50);
    });
}
