//! The log of a node describes the failure of another node, and its return, in a few lines.

use crate::{
    members::three,
    stores::{leader, shards, store_of},
    support::{Folder, within},
};

/// Lines about the store of the failed node, and about Prophet, which that node may have led.
const LINES_MAX: usize = 10;

#[test]
fn a_failover_takes_a_few_lines() {
    let folder = Folder::new();
    let mut nodes = three(&folder);
    let mut leads = None;
    within("the shard has a leader", || {
        let store = leader(&shards(&nodes[0])[0]);
        leads = nodes.iter().position(|node| Some(store_of(node)) == store);
        leads.is_some()
    });
    let failing = nodes.remove(leads.unwrap());
    let name = format!("{} (store-{})", failing.plan.host, store_of(&failing));
    let before = nodes[0].log().lines().count();
    let lines = || nodes[0].log().lines().skip(before).map(str::to_owned).collect::<Vec<_>>();
    let count =
        |what: &str, name: &str| lines().iter().filter(|line| line.contains(what) && line.contains(name)).count();

    // Nodes are named after their hosts.
    let failure = [("a store is silent", name.as_str()), ("new leaders were elected", "1 on 127.")];
    let plan = failing.kill();
    within("the failure is logged", || failure.iter().all(|(what, name)| count(what, name) > 0));
    let _returned = plan.start();
    let back = ("a store answers again", name.as_str());
    within("the return is logged", || count(back.0, back.1) > 0);

    for (what, name) in failure.into_iter().chain([back]) {
        assert_eq!(count(what, name), 1, "{what}: {:#?}", lines());
    }
    assert!(lines().len() <= LINES_MAX, "{:#?}", lines());
}
