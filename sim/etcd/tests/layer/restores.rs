//! The repair after a restore from snapshots, which leaves shards at different points in time.

use crate::support::*;

const RAISE: i64 = rows::RESTORE_REVISION_BUMP;

/// Splits the keyspace into three shards: lease attachments, current values, and the log with the head.
fn split(cluster: &Cluster) {
    for boundary in [layout().current_value_key(&[]), layout().log_row_key(0)] {
        cluster.rows(|stored| stored.split(boundary));
    }
}

async fn repaired(cluster: &Cluster) {
    while cluster.client(0).get("any").await.is_err() {}
}

#[test]
fn the_log_is_replayed_into_an_old_shard_whatever_the_mark_says() {
    run(async |cluster| {
        split(cluster);
        cluster.client(0).put("a", "new", 0).await.unwrap();
        applied(cluster).await;
        cluster.restore(|stored| stored.take_back(&layout().current_value_key(b"a"), 0));
        repaired(cluster).await;
        assert_eq!(cluster.client(1).get("a").await, Ok(Some("new".into())));
    });
}

#[test]
fn events_before_a_trimmed_gap_bring_no_deleted_key_back() {
    run(async |cluster| {
        split(cluster);
        cluster.rows(|stored| stored.split(layout().log_row_key(3)));
        let client = cluster.client(0);
        client.put("a", "", 0).await.unwrap();
        let early = cluster.rows(|stored| stored.now());
        client.delete("a").await.unwrap();
        client.compact(client.put("b", "", 0).await.unwrap()).await.unwrap();
        until(cluster, "the deletion is trimmed", || !has_row(cluster, &layout().log_row_key(3))).await;
        cluster.restore(|stored| stored.take_back(&layout().log_row_key(2), early));
        repaired(cluster).await;
        assert_eq!(client.get("a").await, Ok(None));
    });
}

#[test]
fn a_key_gets_the_attachment_that_it_lacks_and_expires() {
    run(async |cluster| {
        split(cluster);
        cluster.client(0).grant(7, 9).await.unwrap();
        cluster.client(0).put("a", "", 7).await.unwrap();
        applied(cluster).await;
        cluster.restore(|stored| stored.take_back(&layout().lease_attachment_key(7, b"a"), 0));
        repaired(cluster).await;
        until(cluster, "the key expires", || !has_row(cluster, &layout().current_value_key(b"a"))).await;
    });
}

#[test]
fn the_revision_jumps_above_every_row_and_only_once() {
    run(async |cluster| {
        split(cluster);
        cluster.client(0).put("a", "", 0).await.unwrap();
        let early = cluster.rows(|stored| stored.now());
        let last = cluster.client(0).put("a", "", 0).await.unwrap();
        applied(cluster).await;
        cluster.restore(|stored| stored.take_back(&layout().head_row_key(), early));
        // Make the first repair fail after it has raised the head's revision.
        let mut claims = 0;
        cluster.decide(move |access| {
            claims += usize::from(access.is(Kind::Write, &rows::repair_status_key()));
            if claims == 2 && access.is(Kind::Write, &rows::repair_status_key()) { Fate::Refuse } else { Fate::Pass }
        });
        repaired(cluster).await;
        assert_eq!(cluster.head().revision, last + RAISE);
    });
}

#[test]
fn a_keyspace_that_begins_after_the_repair_does_not_jump() {
    run(async |cluster| {
        cluster.restore(|_| {});
        repaired(cluster).await;
        cluster.client(0).put("a", "", 0).await.unwrap();
        cluster.kill(0);
        cluster.start(0);
        assert_eq!(cluster.client(0).put("a", "", 0).await, Ok(3));
    });
}

#[test]
fn a_late_write_of_a_failed_repair_changes_nothing() {
    run(async |cluster| {
        split(cluster);
        cluster.client(0).put("a", "old", 0).await.unwrap();
        applied(cluster).await;
        cluster.restore(|stored| stored.take_back(&layout().current_value_key(b"a"), 0));
        cluster.once(Fate::Postpone(secs(20)), is_applying);
        repaired(cluster).await;
        cluster.client(0).put("a", "new", 0).await.unwrap();
        sleep(secs(25)).await;
        assert_eq!(cluster.client(2).get("a").await, Ok(Some("new".into())));
    });
}
