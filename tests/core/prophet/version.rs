//! The version of the cluster, while its nodes get a newer build one after the other.

use std::assert_matches;

use super::*;

const OLD: ClusterVersion = ClusterVersion::FIRST;
const NEW: ClusterVersion = ClusterVersion(2);

impl Member {
    /// The heartbeat of a store whose node runs `build`, with `folder` in its data folder. Returns the version of the
    /// cluster, and the one that the folder must get.
    pub fn report_version(
        &mut self,
        (store_id, node): (StoreId, u64),
        build: ClusterVersion,
        folder: ClusterVersion,
    ) -> Result<(ClusterVersion, ClusterVersion), String> {
        let info = StoreInfo { build, folder, ..store(store_id.0, node, 1) };
        let heartbeat = StoreHeartbeat { info, quarantined: vec![], leaderless: vec![], without: vec![] };
        let reply = self.ask(node, ProphetRequest::StoreHeartbeat(Box::new(heartbeat)));
        // The schedulers look at the version.
        self.wait(1);
        match reply {
            ProphetReply::Store(orders) => Ok((orders.version, orders.folder)),
            ProphetReply::Refused(why) => Err(why),
            other => panic!("{other:?}"),
        }
    }

    fn register_with(&mut self, node: u64, build: ClusterVersion) -> ProphetReply {
        self.ask(node, ProphetRequest::Register(Box::new(StoreInfo { build, ..store(0, node, 1) })))
    }
}

#[test]
fn the_version_rises_when_all_folders_have_it() {
    let mut prophet = Member::found();
    let [first, second] = [10, 20].map(|node| (prophet.register(node), node));
    assert_eq!(prophet.report_version(first, NEW, OLD), Ok((OLD, OLD)));
    assert_eq!(prophet.report_version(second, OLD, OLD), Ok((OLD, OLD)));
    assert_eq!(prophet.report_version(first, OLD, OLD), Ok((OLD, OLD)), "it may go back");
    prophet.report_version(first, NEW, OLD).unwrap();
    prophet.report_version(second, NEW, OLD).unwrap();
    assert_eq!(prophet.report_version(second, OLD, OLD), Ok((OLD, OLD)), "it may go back until the last moment");
    assert_eq!(prophet.report_version(first, NEW, OLD), Ok((OLD, OLD)));
    prophet.report_version(second, NEW, OLD).unwrap();
    assert_eq!(prophet.report_version(first, NEW, OLD), Ok((OLD, NEW)), "all know it, and have yet to write it down");
    assert_eq!(prophet.report_version(first, NEW, NEW), Ok((OLD, NEW)));
    assert_eq!(prophet.report_version(second, NEW, OLD), Ok((OLD, NEW)), "one has not");
    prophet.report_version(second, NEW, NEW).unwrap();
    assert_eq!(prophet.report_version(first, NEW, NEW), Ok((NEW, NEW)));

    prophet.restart();
    prophet.wait(1);
    let refused = prophet.report_version(second, OLD, OLD).unwrap_err();
    assert!(refused.contains("start the node with a newer build"), "{refused}");
    assert_matches!(prophet.register_with(30, OLD), ProphetReply::Refused(_), "an old build comes too late");
    assert_matches!(prophet.register_with(40, NEW), ProphetReply::Registered { version: NEW, .. });
    assert_eq!(prophet.report_version(first, NEW, NEW), Ok((NEW, NEW)), "a new store does not lower it");
}

/// Otherwise a machine that burnt down would hold the version back for ever.
#[test]
fn only_stores_in_use_count() {
    let mut prophet = Member::found();
    let [first, gone] = [10, 20].map(|node| (prophet.register(node), node));
    prophet.report_version(gone, OLD, OLD).unwrap();
    let created = prophet.heartbeat(first.0, 10, 1).unwrap().create;
    created.iter().for_each(|shard| drop(prophet.shard_heartbeat(shard, &[])));
    prophet.report_version(first, NEW, NEW).unwrap();
    assert_eq!(prophet.report_version(first, NEW, NEW), Ok((OLD, OLD)));
    let removal = ProphetRequest::Admin(AdminRequest::RemoveStore(gone.0));
    for _ in 0..9 {
        prophet.wait(10);
        prophet.report_version(first, NEW, NEW).unwrap();
    }
    assert_eq!(prophet.ask(1, removal), ProphetReply::Accepted);
    prophet.report_version(first, NEW, NEW).unwrap();
    assert_eq!(prophet.report_version(first, NEW, NEW), Ok((NEW, NEW)));
}
