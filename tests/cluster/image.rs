//! A node with the defaults of the image, in a network namespace of its own.

use std::process::Command;

use crate::{
    namespace::is_in_namespace,
    redis::encoded,
    support::{Folder, Line, Node, Plan, within},
};

/// A node without a file and without `--addr`.
fn plan(folder: &Folder, host: &str, more: &[&str]) -> Plan {
    let plan = Plan::new(&folder.0, host, "", "");
    let variables = [
        "MATRIXKV_IN_IMAGE=true",
        &format!("MATRIXKV_HOST={host}"),
        &format!("MATRIXKV_DATA={}", plan.data().display()),
        "MATRIXKV_CAPACITY=1GB",
        "MATRIXKV_PROPHET_FOUNDING_WAIT=200ms",
    ];
    let variables = variables.iter().chain(more).map(|variable| &*variable.to_string().leak());
    let launcher = ["env"].into_iter().chain(variables).chain(["sh", "-c", "exec \"$0\" --die-with-parent"]);
    Plan { launcher: launcher.collect(), ..plan }
}

fn ready(plan: &Plan) -> Node {
    let mut node = plan.start();
    node.wait_until_ready();
    node
}

/// The number of the node's seven ports that take a connection at `host`.
fn open_ports(host: &str) -> usize {
    let ports = (8080..=8085).chain([6379]);
    ports.filter(|port| std::net::TcpStream::connect(format!("{host}:{port}")).is_ok()).count()
}

/// The output of a command that must succeed beside the node, with its variables.
fn beside(plan: &Plan, arguments: &[&str]) -> String {
    let variables = plan.launcher.iter().filter_map(|word| word.split_once('='));
    let output = Command::new(env!("CARGO_BIN_EXE_matrixkv")).args(arguments).envs(variables).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn master(host: &str) -> String {
    let mut reply = String::new();
    within("Sentinel names a master", || {
        reply = Line::open(&format!("{host}:6379")).ask("SENTINEL get-master-addr-by-name matrixkv");
        reply != "*-1\r\n"
    });
    reply
}

#[test]
fn it_listens_for_ipv6_and_ipv4_also_under_bindv6only() {
    if !is_in_namespace("ip address add fd00::7/128 dev lo nodad && echo 1 >/proc/sys/net/ipv6/bindv6only") {
        return;
    }
    let folder = Folder::new();
    let node = ready(&plan(&folder, "[fd00::7]", &[]));
    assert_eq!(["[fd00::7]", "127.0.0.1"].map(open_ports), [7, 7]);
    assert_eq!(master("[fd00::7]"), encoded(&["fd00::7", "6379"]));
    let plan = node.kill();

    let _taken = std::net::TcpListener::bind("127.0.0.1:8081").unwrap();
    assert!(beside(&plan, &["config", "check"]).contains("addr-raft: cannot listen on [::]:8081"));
}

#[test]
fn a_bind_of_ipv4_leaves_ipv6_closed() {
    if !is_in_namespace("ip address add 10.1.2.3 dev lo && ip address add fd00::7/128 dev lo nodad") {
        return;
    }
    let folder = Folder::new();
    let _node = ready(&plan(&folder, "10.1.2.3", &["MATRIXKV_BIND=0.0.0.0"]));
    assert_eq!(["10.1.2.3", "[fd00::7]"].map(open_ports), [7, 0]);
}

#[test]
fn it_listens_for_ipv4_on_a_kernel_without_ipv6() {
    if !is_in_namespace("ip address add 10.1.2.3 dev lo && ip address add fd00::7/128 dev lo nodad") {
        return;
    }
    let folder = Folder::new();
    let (library, source) =
        (folder.0.join("no_ipv6.so"), concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/no_ipv6.c"));
    assert!(Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library).status().unwrap().success());
    let plan = plan(&folder, "10.1.2.3", &[&format!("LD_PRELOAD={}", library.display())]);
    assert!(!beside(&plan, &["config", "check"]).contains("cannot listen"));
    let _node = ready(&plan);
    assert_eq!(["10.1.2.3", "[fd00::7]"].map(open_ports), [7, 0]);
}

/// A connection to an address of this namespace comes from that address. So one address stands for the gateway, and
/// one for another container.
#[test]
fn sentinel_names_a_published_port_except_to_other_containers() {
    let network = "ip link add eth0 type veth peer name eth1 && ip link set eth0 up && ip link set eth1 up && \
                   ip address add 10.1.2.3/24 dev eth0 && ip route add default via 10.1.2.1 && \
                   ip address add 10.1.2.1 dev lo && ip address add 10.1.2.4 dev lo";
    if !is_in_namespace(network) {
        return;
    }
    let folder = Folder::new();
    let node = ready(&plan(&folder, "10.1.2.3", &["MATRIXKV_REDIS_ADVERTISE_ADDR=127.0.0.1:7000"]));
    assert_eq!(master("10.1.2.1"), encoded(&["127.0.0.1", "7000"]));
    assert_eq!(master("10.1.2.4"), encoded(&["10.1.2.3", "6379"]));
    assert!(Line::open("10.1.2.1:6379").ask("SENTINEL masters").contains("port\r\n$4\r\n7000\r\n"));
    node.kill();

    let _node = ready(&plan(&folder, "10.1.2.3", &["MATRIXKV_REDIS_ADVERTISE_ADDR=proxy:7000"]));
    assert_eq!(master("10.1.2.4"), encoded(&["proxy", "7000"]));
}
