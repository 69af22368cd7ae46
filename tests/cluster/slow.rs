//! Slow nodes, the places of leaders, and the origin of the load, on real processes.

use std::{
    io::{BufRead, BufReader},
    process::{Command, Stdio},
};

use serde_json::Value;

use crate::{
    members::three_with,
    skipped::skipped,
    support::{Folder, Node, asked, ctl, done, single, within},
};

/// The names of the nodes that lead a shard.
fn leaders(node: &Node) -> Vec<String> {
    let stores = asked(node, "/stores");
    let leading = stores["stores"].as_array().unwrap().iter().filter(|store| store["leader-count"] != 0);
    leading.map(|store| store["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn an_administrator_keeps_leaders_off_nodes() {
    let folder = Folder::new();
    let nodes = three_with(&folder, "");
    within("the cluster is healthy", || ctl(&nodes[0], &["status"]).0 == 0);
    let stores = asked(&nodes[0], "/stores");
    let names: Vec<_> = stores["stores"].as_array().unwrap().iter().map(|store| &store["name"]).collect();
    for (avoided, left) in [([0, 1], 2), ([0, 2], 1)] {
        done(
            &nodes[0],
            &["config", "set", "avoid-leaders", &format!("[{}, {}]", names[avoided[0]], names[avoided[1]])],
        );
        within("only the third node leads", || leaders(&nodes[0]) == [names[left].as_str().unwrap()]);
    }
    for key in ["a", "b", "c", "d", "e"] {
        done(&nodes[0], &["split", key]);
    }
    done(&nodes[0], &["settled", "--calm", "1", "--wait", "60"]);
    assert_eq!(leaders(&nodes[0]).len(), 1);
    done(&nodes[0], &["config", "set", "location-labels", r#"["zone"]"#]);
    let can_stop = || ctl(&nodes[0], &["status", "--can-stop", names[0].as_str().unwrap()]).1;
    within("the missing label is named", || can_stop().contains("\"zone\", which is not set on"));
    done(&nodes[0], &["config", "set", "avoid-leaders", r#"["misspelt"]"#]);
    let (code, said, _) = ctl(&nodes[0], &["status"]);
    assert!(code == 0 && said.contains("\"misspelt\", which is no node"), "{said}");
}

#[test]
fn top_names_the_busiest_key_as_text() {
    let folder = Folder::new();
    let node = single(&folder, "[limits]\nslow-request = \"1ms\"\n");
    within("a key is written", || node.request("PUT", "/kv/hot%1B%FF", &[b'x'; 4 << 20]).status == 200);
    (0..30).for_each(|_| assert_eq!(node.request("GET", "/kv/often", b"").status, 404));
    let top: Value = asked(&node, "/top");
    assert_eq!(top["keys"][0]["name"], "often", "{top}");
    let long = &top["keys"][1];
    assert!(
        long["name"].as_str().unwrap().ends_with("\\xff") && long["bytes-per-second"].as_f64() > Some(1e5),
        "{top}"
    );
    assert_eq!(top["addresses"].as_array().unwrap().len(), 1, "{top}");
    assert!(top["slow-requests"].as_array().unwrap().iter().any(|slow| slow["kind"] == "set"), "{top}");
    let (code, said, _) = ctl(&node, &["top"]);
    assert!(code == 0 && said.contains("often") && said.contains("hot") && !said.contains('\x1b'), "{said}");
}

#[test]
fn top_clears_a_terminal_before_it_draws() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let top = format!("exec {} ctl --node {} top", env!("CARGO_BIN_EXE_matrixkv"), node.plan.address());
    let mut script = Command::new("script");
    let Ok(mut terminal) = script.args(["-qc", &top, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()
    else {
        return skipped("there is no `script`, which makes a terminal");
    };
    let mut first_line = String::new();
    BufReader::new(terminal.stdout.as_mut().unwrap()).read_line(&mut first_line).unwrap();
    // The closed terminal ends `ctl` with SIGHUP.
    terminal.kill().unwrap();
    terminal.wait().unwrap();
    assert!(first_line.starts_with("\x1b[H\x1b[2J"), "{first_line:?}");
}
