//! Watchers get each event, also when their node has not read it with the head.

use crate::support::*;

#[test]
fn a_gap_in_the_log_that_a_node_has_read_wakes_its_idle_watchers() {
    // With small pages the node learns of the head before it has the rows up to there.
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
