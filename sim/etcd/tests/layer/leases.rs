//! Leases through moves and failovers of their sequencer.

use crate::support::*;

#[test]
fn no_keep_alive_is_confirmed_after_a_takeover() {
    run(async |cluster| {
        cluster.client(0).grant(7, 20).await.unwrap();
        let renew = async {
            depose_unnoticed(cluster).await;
            sleep(secs(14) - cluster.now()).await;
            cluster.client(0).keep_alive(7).await
        };
        let ((), renewed) = join(cluster.suspend(0, secs(15)), renew).await;
        assert_eq!(renewed, Ok(20));
        assert!(until(cluster, "the lease ends", || !has_row(cluster, &layout().lease(7))).await > secs(19));
    });
}

#[test]
fn a_failover_gives_a_lease_its_full_ttl() {
    run(async |cluster| {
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
        // The old sequencer has resigned, and the head still has its name for a while.
        cluster.once(Fate::Hold(secs(2)), |access| access.node == 1 && is_commit(access));
        cluster.elect(1, &[]);
        while cluster.sequencer() == Some(0) {
            // It may fail, but if it is confirmed then the successor must know of it.
            let _ = timeout(millis(300), cluster.client(0).keep_alive(8)).await;
        }
        assert!((6..=10).contains(&cluster.client(1).time_to_live(7).await.unwrap()));
        until(cluster, "the lease ends", || !has_row(cluster, &layout().lease(8))).await;
    });
}
