//! The commands obey SIGINT and SIGTERM also with PID 1, as in a container.

use std::{
    io::{BufRead, BufReader},
    net::TcpListener,
};

use rustix::process::Signal;

use crate::{
    init::Init,
    support::{Folder, Line, next_host, single, within},
};

const PROGRAM: &str = env!("CARGO_BIN_EXE_matrixkv");

#[test]
fn a_signal_ends_a_ctl_that_waits_for_a_node() {
    for (signal, status) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let node = silent.local_addr().unwrap().to_string();
        let Some(ctl) = Init::start(PROGRAM, &["ctl", "--node", &node, "get", "k"]) else { return };
        let _connection = silent.accept().unwrap();
        assert_eq!(ctl.exit_status_after(signal), Some(status));
    }
}

#[test]
fn a_watch_still_ends_in_its_own_way() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let arguments = ["ctl", "--node", &node.plan.address(), "-o", "json", "watch", "k"];
    let Some(mut watch) = Init::start(PROGRAM, &arguments) else { return };
    let mut output = BufReader::new(watch.0.stdout.take().unwrap());
    output.read_line(&mut String::new()).unwrap();
    assert_eq!(watch.exit_status_after(Signal::INT), Some(0));
}

#[test]
fn a_node_still_shuts_down_gracefully() {
    needs_linux!();
    let (folder, host) = (Folder::new(), next_host());
    let Some(node) = Init::start(PROGRAM, &["--host", &host, "--data", folder.0.to_str().unwrap()]) else { return };
    let address = format!("{host}:8080");
    within("it serves", || std::net::TcpStream::connect(&address).is_ok() && Line::open(&address).is_served());
    assert_eq!(node.exit_status_after(Signal::TERM), Some(0));
}
