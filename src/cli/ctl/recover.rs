//! `ctl recover`: gives up stores whose data are lost for good, so that their shards go on without them. Says first
//! which shards lose what.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{
    End, ask,
    goal::{Asker, Goal, Store, shards},
    operate::{PAUSE, refused},
    reason,
};
use crate::{cli::out::print_line, client::http::Answer, env::Env};

/// The shards, by what they have without the lost stores.
#[derive(Debug, Default, PartialEq)]
struct Toll {
    /// A majority: nothing is lost.
    replicated: usize,
    /// Some replica.
    outvoted: usize,
    /// The keys of those without a replica.
    gone: Vec<String>,
}

impl Toll {
    fn new(known: &Value, lost: &BTreeSet<u64>) -> Toll {
        let mut toll = Toll::default();
        for shard in shards(known) {
            let replicas = || shard["replicas"].as_array().into_iter().flatten();
            let is_left = |replica: &&Value| replica["store-id"].as_u64().is_some_and(|store| !lost.contains(&store));
            let voters = || replicas().filter(|replica| replica["learner"] != true);
            if 2 * voters().filter(is_left).count() > voters().count() {
                toll.replicated += 1;
            } else if replicas().any(|replica| is_left(&replica)) {
                toll.outvoted += 1;
            } else {
                toll.gone.push(format!("from {} to {}", shard["range"]["start"], shard["range"]["end"]));
            }
        }
        toll
    }

    fn print_line(&self) {
        print_line!("{} shards keep a majority and lose nothing", self.replicated);
        print_line!("{} shards go on with the data of one replica, which may lack their last writes", self.outvoted);
        print_line!(
            "{} shards have no replica left, and begin empty unless another shard has their rows",
            self.gone.len()
        );
        self.gone.iter().for_each(|range| print_line!("  all keys {range}"));
    }
}

impl<E: Env> Asker<'_, E> {
    /// Gives up the stores that `wanted` names, then waits until every shard is served.
    pub async fn recover(&self, wanted: &[String], is_sure: bool) -> End {
        let stores = match self.get("/stores").await {
            Ok(known) => known["stores"].as_array().cloned().unwrap_or_default(),
            Err(why) => return refused(&why),
        };
        let is_gone = |store: &Value| store["state"] == "lost" || store["state"] == "removed";
        let (mut lost, mut names): (Vec<Store>, Vec<String>) = Default::default();
        for name in wanted {
            let mut named = stores.iter().filter(|store| store["name"] == **name).peekable();
            if named.peek().is_some() && named.all(is_gone) {
                print_line!("{name} is given up already");
                names.push(name.clone());
                continue;
            }
            match self.find(name).await {
                Ok(store) => {
                    names.push(store.name.clone());
                    lost.push(store);
                }
                Err(end) => return end,
            }
        }
        lost.iter().for_each(|store| print_line!("to be given up: {store}"));
        let gone = stores.iter().filter(|store| is_gone(store)).filter_map(|store| store["store-id"].as_u64());
        let gone: BTreeSet<_> = gone.chain(lost.iter().map(|store| store.id)).collect();
        let silent = |store: &&Value| {
            store["silent"] == true && !store["store-id"].as_u64().is_some_and(|id| gone.contains(&id))
        };
        for store in stores.iter().filter(silent) {
            print_line!("{} does not answer either: start it first, or give it up as well", store["name"]);
        }
        match self.get("/shards").await {
            Ok(known) => Toll::new(&known, &gone).print_line(),
            Err(why) => return refused(&why),
        }
        match self.get("/prophet").await {
            Ok(known) if keeps_majority(&known, &names) => {}
            Ok(_) => print_line!("Prophet goes on with one member, which may lack its last decisions"),
            Err(why) => return refused(&why),
        }
        if !is_sure {
            let why = "nothing is changed yet; with --yes the stores are given up for good, so make sure that their nodes \
                       never run again with their present data";
            return refused(why);
        }
        if let Err(why) = self.give_up(&lost, &names).await {
            return refused(&why);
        }
        self.wait_for(Goal::Served).await
    }

    /// Waits until Prophet has decided it. If its group has lost the majority with the nodes `names`, a member that is
    /// left goes on alone.
    async fn give_up(&self, lost: &[Store], names: &[String]) -> Result<(), String> {
        let mut commands = vec![("/prophet", json!({ "lost": names }))];
        commands.extend(lost.iter().map(|store| ("/operators", json!({ "command": "give-up", "store": store.id }))));
        let deadline = self.env.now() + self.patience;
        let (mut next, mut reported) = (0, String::new());
        while let Some((path, body)) = commands.get(next) {
            let why = match ask(self.env, self.nodes, "POST", path, body.to_string().as_bytes()).await {
                Ok(Answer { status: 200, .. }) => {
                    next += 1;
                    continue;
                }
                Ok(Answer { status: status @ (503 | 504), body, .. }) => reason(status, &body),
                Ok(Answer { status, body, .. }) => return Err(reason(status, &body)),
                Err(error) => error.to_string(),
            };
            if self.env.now() >= deadline {
                return Err(why);
            }
            if why != reported {
                eprintln!("matrixkv: {why}; trying again");
                reported = why;
            }
            self.env.sleep(PAUSE).await;
            // Prophet's leader may have lost its majority since. Repeating a command changes nothing.
            next = 0;
        }
        lost.iter().for_each(|store| print_line!("{store} is given up"));
        Ok(())
    }
}

/// Whether most of Prophet's members are on other nodes.
fn keeps_majority(known: &Value, lost: &[String]) -> bool {
    let members = known["members"].as_array().into_iter().flatten().filter(|member| member["voter"] == true);
    let (gone, left): (Vec<_>, Vec<_>) = members.partition(|member| lost.iter().any(|name| member["name"] == **name));
    left.len() > gone.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_counts_voters() {
        let shard = |start: &str, replicas: &[(u64, bool)]| {
            let replicas = replicas.iter().map(|(store, learner)| json!({ "store-id": store, "learner": learner }));
            json!({ "range": { "start": start, "end": "z" }, "replicas": replicas.collect::<Vec<_>>() })
        };
        let voters = |stores: &[u64]| stores.iter().map(|store| (*store, false)).collect::<Vec<_>>();
        let shards = [
            shard("a", &voters(&[1, 3, 4])),
            shard("b", &voters(&[1, 2, 3])),
            shard("c", &[(1, false), (2, false), (3, false), (4, true)]),
            shard("d", &voters(&[1, 2])),
        ];
        let toll = Toll::new(&json!({ "shards": shards }), &BTreeSet::from([1, 2]));
        assert_eq!(toll, Toll { replicated: 1, outvoted: 2, gone: vec!["from \"d\" to \"z\"".into()] });
    }
}
