//! The version of the cluster, while its nodes get a newer build one after the other.

use std::assert_matches;

use matrixkv::{
    types::{Role, User},
    wire::KnownClusterMetadata,
};

use super::*;

const OLD: ClusterVersion = ClusterVersion::OLDEST_SUPPORTED;
const NEW: ClusterVersion = ClusterVersion::NEWEST_SUPPORTED;

impl Member {
    /// The heartbeat of a store whose node runs `build`, with `data_dir_version` in its data folder. Returns the version of the
    /// cluster, and the one that the folder must get.
    pub fn report_version(
        &mut self,
        (store_id, node): (StoreId, u64),
        build: ClusterVersion,
        data_dir_version: ClusterVersion,
    ) -> Result<(ClusterVersion, ClusterVersion), String> {
        let info = StoreInfo { supported_cluster_version: build, data_dir_version, ..store(store_id.0, node, 1) };
        let heartbeat =
            StoreHeartbeat { info, quarantined: vec![], leaderless_replicas: vec![], missing_shards: vec![] };
        let reply = self.ask(node, ProphetRequest::StoreHeartbeat(Box::new(heartbeat)));
        // The schedulers look at the version.
        self.wait(1);
        match reply {
            ProphetReply::StoreHeartbeat(orders) => Ok((orders.version, orders.target_data_dir_version)),
            ProphetReply::Refused(why) => Err(why),
            other => panic!("{other:?}"),
        }
    }

    fn register_with(&mut self, node: u64, build: ClusterVersion) -> ProphetReply {
        self.ask(
            node,
            ProphetRequest::Register(Box::new(StoreInfo { supported_cluster_version: build, ..store(0, node, 1) })),
        )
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
    let created = prophet.heartbeat(first.0, 10, 1).unwrap().shards_to_create;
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

/// The version of release 0.1.1, in which a change of the users takes no id.
const UNSTAMPED: ClusterVersion = ClusterVersion(6);

fn knowledge(prophet: &mut Member) -> KnownClusterMetadata {
    let ProphetReply::ClusterKnowledge(knowledge) = prophet.ask(10, ProphetRequest::KnownClusterMetadata) else {
        panic!()
    };
    *knowledge
}

/// Otherwise the stamp of the policy would never change, and a removed user would keep access.
#[test]
fn an_old_cluster_gets_the_oldest_version_without_its_stores() {
    let mut prophet = Member::found_in(UNSTAMPED, settings());
    for node in [10, 20] {
        let info = StoreInfo { supported_cluster_version: UNSTAMPED, data_dir_version: UNSTAMPED, ..store(0, node, 1) };
        let request = ProphetRequest::Register(Box::new(info));
        prophet.prophet.step(prophet.now, Input::Request { ticket: ReplyTicket(0), node: NodeToken(node), request });
    }
    prophet.turn();
    prophet.restart();
    let put = ProphetRequest::PutUser(User::new("root".into(), [1; 32], Role::Admin, Vec::new()));
    assert_matches!(prophet.ask(10, put.clone()), ProphetReply::NotLeader(_));
    assert_matches!(prophet.register_with(30, NEW), ProphetReply::NotLeader(_));
    assert_matches!(prophet.join(member(2, "second")), Some(JoinReply::RetryLater(_)));

    prophet.wait(1);
    let migrated = knowledge(&mut prophet);
    assert_eq!(migrated.version, OLD);
    assert_eq!(
        Vec::from_iter(migrated.stores.iter().map(|store| (store.supported_cluster_version, store.data_dir_version))),
        [(UNSTAMPED, OLD); 2]
    );
    assert_eq!(prophet.ask(10, put), ProphetReply::Accepted);
    assert!(knowledge(&mut prophet).policy_version() > migrated.policy_version());

    let [first, away] = [(migrated.stores[0].id, 10), (migrated.stores[1].id, 20)];
    assert_eq!(prophet.report_version(first, NEW, OLD), Ok((OLD, OLD)), "the next version waits for all stores");
    assert!(prophet.report_version(away, UNSTAMPED, UNSTAMPED).unwrap_err().contains("a newer build"));
}

#[test]
fn an_old_cluster_without_a_store_takes_its_first_one() {
    let mut prophet = Member::found_in(UNSTAMPED, settings());
    prophet.wait(1);
    assert_matches!(prophet.register_with(10, NEW), ProphetReply::NotLeader(_), "an old version would end the node");
    prophet.wait(1);
    assert_matches!(prophet.register_with(10, NEW), ProphetReply::Registered { version: OLD, .. });
}
