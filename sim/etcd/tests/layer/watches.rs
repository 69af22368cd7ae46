//! Watchers receive every event, even one that their node did not read together with the head.

use crate::support::*;

#[test]
fn a_gap_in_the_log_that_a_node_has_read_wakes_its_idle_watchers() {
    // With small pages, the node learns of the head before it has read the log up to it.
    run_with(with_threshold(("etcd-page-rows", 1)), async |cluster| {
        cluster.client(0).put("other", "", 0).await.unwrap();
        let mut stream = watch(&cluster.client(1), "a", 0).await;
        refuse(cluster, |access| access.node == 1);
        sleep(secs(2)).await;
        for key in ["other"; 9].into_iter().chain(["a"]) {
            cluster.client(0).put(key, "", 0).await.unwrap();
        }
        heal(cluster);
        let response = timeout(secs(9), stream.next::<WatchResponse>()).await.unwrap().unwrap();
        assert_eq!(response.events.len(), 1);
    });
}

#[test]
fn progress_follows_all_events() {
    run_with(with_threshold(("etcd-page-rows", 1)), async |cluster| {
        for _ in 0..9 {
            cluster.client(0).put("a", "", 0).await.unwrap();
        }
        applied(cluster).await;
        let mut stream = watch(&cluster.client(1), "a", 2).await;
        stream.send(&WatchRequest { progress_request: Some(Empty {}), ..WatchRequest::default() });
        let mut events = 0;
        while let count @ 1.. = stream.next::<WatchResponse>().await.unwrap().events.len() {
            events += count;
        }
        assert_eq!(events, 9);
    });
}

#[test]
fn a_stall_of_all_disks_ends_a_watch_only_on_a_node_that_is_cut_off() {
    run(async |cluster| {
        cluster.client(0).put("other", "", 0).await.unwrap();
        let demanding = async |node| {
            let mut client = cluster.client(node);
            client.needs_leader = true;
            watch(&client, "a", 0).await
        };
        let (mut sound, mut cut_off) = join(demanding(1), demanding(2)).await;
        cluster.stall_disks(secs(12));
        cluster.isolate(2, true);
        let end = timeout(secs(5), cut_off.next::<WatchResponse>()).await.unwrap();
        assert_eq!(end.err(), Some(Status::NO_LEADER));
        sleep(secs(12)).await;
        cluster.client(0).put("a", "", 0).await.unwrap();
        assert_eq!(sound.next::<WatchResponse>().await.map(|response| response.events.len()), Ok(1));
    });
}
