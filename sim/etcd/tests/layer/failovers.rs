//! A faulty sequencer is replaced so that writes continue, while a healthy one stays as long as it makes progress.

use crate::support::*;

/// The maximum time from the election of a new leader until a write through a healthy node succeeds.
const RECOVERY_MAX: Duration = Duration::from_millis(2500);

/// Retries a write through node 2, and elects a new leader after a delay. Returns the time from that election until the
/// write succeeds.
async fn recovery(cluster: &Cluster) -> Duration {
    let write = async {
        while cluster.client(2).put("after", "", 0).await.is_err() {}
        cluster.now()
    };
    let elect = async {
        sleep(millis(1500)).await;
        cluster.elect(1, &[0]);
        cluster.now()
    };
    let (written, elected) = join(write, elect).await;
    written - elected
}

async fn used_through_all_nodes(cluster: &Cluster) {
    for node in 0..NODES {
        cluster.client(node).put("before", "", 0).await.unwrap();
    }
    applied(cluster).await;
}

#[test]
fn a_sequencer_whose_disk_hangs_is_replaced_and_does_not_come_back() {
    run(async |cluster| {
        used_through_all_nodes(cluster).await;
        cluster.decide(|access| if access.node == 0 && access.kind == Kind::Write { Fate::Lose } else { Fate::Pass });
        assert!(recovery(cluster).await < RECOVERY_MAX);
        // The faulty node still believes that it is the leader.
        let name = cluster.head().sequencer;
        for _ in 0..9 {
            cluster.client(0).put("through the sick node", "", 0).await.unwrap();
        }
        assert_eq!(cluster.head().sequencer, name);
    });
}

#[test]
fn a_frozen_sequencer_is_replaced() {
    run(async |cluster| {
        used_through_all_nodes(cluster).await;
        assert!(join(cluster.suspend(0, secs(30)), recovery(cluster)).await.1 < RECOVERY_MAX);
    });
}

#[test]
fn an_isolated_sequencer_is_replaced() {
    run(async |cluster| {
        used_through_all_nodes(cluster).await;
        cluster.isolate(0, true);
        assert!(recovery(cluster).await < RECOVERY_MAX);
    });
}

#[test]
fn a_sequencer_stays_for_a_long_deletion_that_makes_progress() {
    run_with(with_threshold(("etcd-part-bytes", 1)), async |cluster| {
        let client = cluster.client(0);
        transact(&client, &puts((0..40).map(|number| format!("key/{number}")), "")).await.unwrap();
        applied(cluster).await;
        cluster.decide(|access| if access.kind == Kind::Write { Fate::Hold(millis(60)) } else { Fate::Pass });
        let elect = async {
            sleep(millis(200)).await;
            cluster.elect(1, &[]);
            // This write may time out while it waits for the deletion.
            let _ = cluster.client(1).put("other", "", 0).await;
        };
        let delete = async {
            let (deleted, took) = timed(cluster, client.delete("key/")).await;
            assert_eq!((deleted, cluster.sequencer()), (Ok(40), Some(0)));
            assert!(took > secs(3));
        };
        join(delete, elect).await;
        until(cluster, "the sequencer moves", || cluster.sequencer() == Some(1)).await;
    });
}

#[test]
fn a_node_that_ends_a_stream_for_the_lack_of_a_leader_refuses_the_next_one_at_once() {
    run(async |cluster| {
        let mut client = cluster.client(1);
        client.needs_leader = true;
        client.grant(7, 600).await.unwrap();
        let mut stream = client.stream("Lease/LeaseKeepAlive").await.unwrap();
        cluster.isolate(1, true);
        let (ended, took) = timed(cluster, stream.next::<LeaseResponse>()).await;
        assert!(ended == Err(Status::NO_LEADER) && took < secs(6), "{ended:?} after {took:?}");
        let (refused, took) = timed(cluster, client.keep_alive(7)).await;
        assert!(refused == Err(Status::NO_LEADER) && took < millis(100), "{refused:?} after {took:?}");
        cluster.isolate(1, false);
        sleep(secs(9)).await;
        assert_eq!(client.keep_alive(7).await, Ok(600));
    });
}
