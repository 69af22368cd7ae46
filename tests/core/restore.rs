//! Nodes that were started with `restored` agree on a plan.

use matrixkv::{
    config::Config,
    restore::{NodeRestoreState, RestorePlanWaiter, RestoreWaitOutcome},
    types::{Epoch, Incarnation, KeyRange, NodeToken, Peer, PeerRole, ReplicaId, Role, Shard, ShardId, StoreId, User},
    wire::{
        ClusterPolicy, KnownClusterMetadata, MemberInfo, RestoreLoss, RestorePlan, RestoreQueryReply, RestoreReport,
        StoreInfo, StoreState,
    },
};

fn range(start: &str, end: &str) -> KeyRange {
    KeyRange { start: start.into(), end: end.into() }
}

fn shard(id: u64, range: KeyRange, age: u64, stores: &[u64]) -> Shard {
    let peer =
        |store: &u64| Peer { replica: ReplicaId(10 * id + store), store: StoreId(*store), role: PeerRole::Voter };
    Shard {
        id: ShardId(id),
        range,
        epoch: Epoch { conf_ver: age, version: age },
        peers: stores.iter().map(peer).collect(),
    }
}

fn whole() -> Vec<Shard> {
    vec![shard(1, KeyRange::all(), 1, &[1, 2, 3])]
}

fn store(id: u64, incarnation: Incarnation) -> StoreInfo {
    StoreInfo { id: StoreId(id), node: NodeToken(id), incarnation, name: format!("node{id}"), ..StoreInfo::default() }
}

/// Node `id` of three waits in this incarnation. A higher id has more of Prophet's log.
fn node(id: u64, incarnation: u64, replicas: Vec<Shard>) -> NodeRestoreState {
    let own = store(id, Incarnation(incarnation));
    let [name, peer_address, client_url, rpc_address] = [(); 4].map(|()| own.name.clone());
    let member =
        MemberInfo { id: ReplicaId(id), node: own.node, name, peer_address, client_url, rpc_address, voter: true };
    let knowledge = KnownClusterMetadata {
        stores: (1..=3).map(|id| store(id, Incarnation(7))).collect(),
        ..KnownClusterMetadata::default()
    };
    let report = RestoreReport {
        store: own,
        replicas,
        prophet_member: Some((member, (6, id))),
        cluster_knowledge: knowledge,
        ..RestoreReport::default()
    };
    NodeRestoreState {
        plan_waiter: Some(RestorePlanWaiter::new("monday".into(), report, vec![Incarnation(incarnation)])),
        ..NodeRestoreState::default()
    }
}

fn nodes<const N: usize>(replicas: [Vec<Shard>; N]) -> Vec<NodeRestoreState> {
    (1..).zip(replicas).map(|(id, replicas)| node(id, 2, replicas)).collect()
}

fn wait(node: &mut NodeRestoreState) -> &mut RestorePlanWaiter {
    node.plan_waiter.as_mut().expect("it waits")
}

/// The nodes ask each other for some rounds. Gives the plan that all of them have then, if they have one.
fn agree(nodes: &mut [NodeRestoreState]) -> Option<RestorePlan> {
    for at in (0..nodes.len()).cycle().take(4 * nodes.len()) {
        let Some(question) = nodes[at].plan_waiter.as_ref().map(RestorePlanWaiter::restore_query) else { continue };
        let answers = (1..).zip(&mut *nodes).map(|(id, node)| node.respond(StoreId(id), question.clone())).collect();
        if let Some(RestoreWaitOutcome::Participate(plan)) = wait(&mut nodes[at]).step(answers) {
            nodes[at].persisted_record.plan = Some(*plan);
            nodes[at].plan_waiter = None;
        }
    }
    assert!(nodes.iter().all(|node| node.persisted_record == nodes[0].persisted_record));
    nodes[0].persisted_record.plan.clone()
}

#[test]
fn a_split_between_the_snapshots_is_no_loss() {
    let halves = vec![shard(1, range("", "m"), 2, &[1, 2, 3]), shard(2, range("m", ""), 2, &[1, 2, 3])];
    let plan = agree(&mut nodes([whole(), halves.clone(), whole()])).unwrap();
    assert_eq!((plan.survivor.node, plan.restored_cluster_state.shards, plan.losses), (NodeToken(3), halves, vec![]));
    let is_present = |store: &StoreInfo| store.incarnation == Incarnation(2);
    assert!(plan.restored_cluster_state.stores.iter().all(is_present), "Prophet must forget the later incarnations");
}

#[test]
fn keys_that_moved_between_the_snapshots_wait_for_an_administrator() {
    let mut nodes = nodes([vec![shard(1, range("", "m"), 2, &[1, 2, 3])], vec![], vec![]]);
    assert_eq!(agree(&mut nodes), None);
    let losses = [
        RestoreLoss { range: range("", "m"), is_entirely_lost: false },
        RestoreLoss { range: range("m", ""), is_entirely_lost: true },
    ];
    assert_eq!(wait(&mut nodes[0]).possible_data_losses(), losses);
    wait(&mut nodes[0]).confirm_losses(&[], true).unwrap();
    assert_eq!(agree(&mut nodes).unwrap().losses, losses);
}

#[test]
fn only_a_missing_store_can_be_given_up() {
    let mut nodes = nodes([whole(), whole()]);
    nodes.push(NodeRestoreState::default());
    assert_eq!(agree(&mut nodes), None);
    assert!(wait(&mut nodes[0]).confirm_losses(&["node3".into()], false).unwrap_err().0.contains("answers"));
    nodes.pop();
    assert_eq!(agree(&mut nodes), None);
    assert!(wait(&mut nodes[0]).confirm_losses(&["node3".into(), "node2".into()], false).is_err());
    assert!(wait(&mut nodes[0]).confirm_losses(&[], true).unwrap_err().0.contains("not known"));
    assert_eq!(agree(&mut nodes), None, "a refused command changes nothing");

    wait(&mut nodes[0]).confirm_losses(&["node3".into()], false).unwrap();
    let rival = agree(&mut self::nodes([whole(), whole(), whole()])).unwrap();
    assert_eq!(wait(&mut nodes[0]).step(vec![RestoreQueryReply::PlanDecided(StoreId(3), Box::new(rival))]), None);
    let plan = agree(&mut nodes).unwrap();
    assert_eq!((plan.survivor.node, plan.restored_cluster_state.stores[2].state), (NodeToken(2), StoreState::Lost));
}

#[test]
fn a_snapshot_that_is_put_back_again_has_missed_the_restore() {
    let plan = agree(&mut nodes([whole(), whole(), whole()])).unwrap();
    let mut again = node(3, 1 << 32 | 2, whole());
    assert_eq!(
        wait(&mut again).step(vec![RestoreQueryReply::NameAlreadyUsed(StoreId(99))]),
        None,
        "a new store proves nothing"
    );
    for answer in
        [RestoreQueryReply::PlanDecided(StoreId(1), Box::new(plan)), RestoreQueryReply::NameAlreadyUsed(StoreId(1))]
    {
        assert_eq!(wait(&mut again).step(vec![answer]), Some(RestoreWaitOutcome::ClusterRestoredWithoutThisNode));
    }
}

/// The asked node's snapshot is from before the first user, so it has asked for no token.
#[test]
fn a_node_with_outdated_users_gives_no_store_up() {
    let users = vec![User::new("root".into(), [1; 32], Role::Admin, Vec::new())];
    let policy =
        Some(ClusterPolicy { version: 9, users, settings: Config::default().cluster, draining_stores: Vec::new() });
    let knowledge = KnownClusterMetadata { policy, ..KnownClusterMetadata::default() };
    let newer =
        RestoreReport { store: store(2, Incarnation(2)), cluster_knowledge: knowledge, ..RestoreReport::default() };
    let mut older = node(1, 2, whole());
    wait(&mut older).step(vec![RestoreQueryReply::WaitingForSameRestore(Box::new(newer))]);
    assert!(wait(&mut older).confirm_losses(&["node3".into()], false).unwrap_err().0.contains("node2 has newer users"));
}
