//! No client feels a graceful shutdown.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use crate::{
    no_file::{hosts, plan, started},
    support::{Folder, Line, Node, asked, within},
};

fn put(key: usize) -> Vec<u8> {
    format!("PUT /kv/{key} HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nv").into_bytes()
}

/// The place of the node that leads the only shard.
fn leader(nodes: &[Node]) -> usize {
    let leads = |node: &Node| {
        let own = asked(node, "/shards?local=true");
        let mut replicas = own["shards"][0]["replicas"].as_array().into_iter().flatten();
        replicas.any(|replica| replica["role"] == "L" && replica["store-id"] == own["store-id"])
    };
    let mut found = None;
    within("a node leads", || {
        found = nodes.iter().position(leads);
        found.is_some()
    });
    found.unwrap()
}

/// Passes connections on from port 8082 of `host` to 9082. While `holds` is set, the bytes in that direction stay on
/// their way, and are added to `held`.
fn relay(host: &str, holds: Arc<AtomicBool>, held: Arc<Mutex<Vec<u8>>>) {
    let (listener, node) = (TcpListener::bind(format!("{host}:8082")).unwrap(), format!("{host}:9082"));
    thread::spawn(move || {
        for mut caller in listener.incoming().map(Result::unwrap) {
            let Ok(mut node) = TcpStream::connect(&node) else { continue };
            let (mut from, mut to) = (node.try_clone().unwrap(), caller.try_clone().unwrap());
            thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Write)));
            let (holds, held, mut bytes) = (holds.clone(), held.clone(), [0; 4096]);
            thread::spawn(move || {
                while let Ok(count @ 1..) = caller.read(&mut bytes) {
                    match holds.load(Relaxed) {
                        true => held.lock().unwrap().extend(&bytes[..count]),
                        false => _ = node.write_all(&bytes[..count]),
                    }
                }
                node.shutdown(Shutdown::Write)
            });
        }
    });
}

/// A write is on its way from another node to the leader when that stops.
#[test]
fn a_write_that_meets_a_stop_is_done() {
    needs_linux!();
    let (folder, hosts, held) = (Folder::new(), hosts::<3>(), Arc::<Mutex<Vec<u8>>>::default());
    let holds = [(); 3].map(|()| Arc::<AtomicBool>::default());
    let start = |(host, holds): (&String, &Arc<AtomicBool>)| {
        relay(host, holds.clone(), held.clone());
        let bound = format!("MATRIXKV_ADDR_CLIENT={host}:9082").leak();
        let advertised = format!("MATRIXKV_ADDR_ADVERTISE_CLIENT={host}:8082").leak();
        // The other node must not take the leader for frozen before it has stopped.
        plan(&folder, host, &hosts, &[bound, advertised, "MATRIXKV_RAFT_ELECTION_TIMEOUT_TICKS=30"]).start()
    };
    let mut nodes: Vec<_> = hosts.iter().zip(&holds).map(start).collect();
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let place = leader(&nodes);
    let stopping = nodes.remove(place);
    within("the other node knows the leader", || nodes[0].writes("k", "v"));
    holds[place].store(true, Relaxed);
    let mut line = Line::open(&nodes[0].plan.address());
    line.send(&put(987_654));
    within("the write is on its way", || held.lock().unwrap().windows(6).any(|bytes| bytes == b"987654"));
    stopping.stop();
    let answer = line.answer();
    assert_eq!(answer.status, 200, "{answer:?}");
}

#[test]
fn a_pool_is_told_to_close_during_the_shutdown_delay() {
    needs_linux!();
    let (folder, host) = (Folder::new(), hosts::<1>());
    let [node] = started(&folder, &host, &host, &["MATRIXKV_SHUTDOWN_DELAY=1h"]);
    let mut line = Line::open(&node.plan.address());
    assert!(line.is_served());
    node.ask_to_stop();
    within("it is not ready", || node.request("GET", "/ready", b"").status == 503);
    line.send(&put(0));
    let answer = line.answer();
    assert!(answer.status == 200 && answer.head.contains("connection: close") && line.is_closed(), "{answer:?}");
}

/// Clients keep their connections, and a load balancer gives new ones to the nodes that were ready at its last look.
#[test]
#[ignore = "long: run by `just soak`"]
fn a_hundred_restarts_beside_busy_cores_give_no_error() {
    let (folder, hosts, delay) = (Folder::new(), hosts::<3>(), ["MATRIXKV_SHUTDOWN_DELAY=1s"]);
    let mut nodes = Vec::from(started(&folder, &hosts, &hosts, &delay));
    let (service, is_over) =
        (Mutex::new(Vec::from_iter(nodes.iter().map(|node| node.plan.address()))), AtomicBool::new(false));
    let answers = Mutex::new(BTreeMap::<_, u64>::new());
    let client = |number: usize| {
        let mut pooled = None;
        while !is_over.load(Relaxed) {
            let line = pooled.get_or_insert_with(|| {
                let service = service.lock().unwrap();
                Line::open(&service[number % service.len()])
            });
            let sent = Instant::now();
            line.send(&put(number));
            let answer = line.answer();
            pooled.take_if(|_| answer.status == 0 || answer.head.contains("connection: close"));
            let text = if answer.status == 200 {
                String::new()
            } else {
                format!("{} after {:?}", answer.body, sent.elapsed())
            };
            *answers.lock().unwrap().entry((answer.status, text)).or_default() += 1;
            thread::sleep(Duration::from_millis(10));
        }
    };
    thread::scope(|scope| {
        let _end = End(&is_over);
        (0..16).for_each(|number| drop(scope.spawn(move || client(number))));
        for _ in 0..2 * thread::available_parallelism().unwrap().get() {
            scope.spawn(|| {
                while !is_over.load(Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        for _ in 0..100 {
            let stopping = nodes.remove(leader(&nodes));
            let (host, address) = (stopping.plan.host.clone(), stopping.plan.address());
            service.lock().unwrap().retain(|other| *other != address);
            stopping.stop();
            let mut node = plan(&folder, &host, &hosts, &delay).start();
            node.wait_until_ready();
            within("it has rejoined", || node.request("GET", "/ready?strict=true", b"").status == 200);
            service.lock().unwrap().push(address);
            nodes.push(node);
        }
    });
    let answers = answers.into_inner().unwrap();
    assert!(answers.keys().map(|(status, _)| *status).eq([200]), "{answers:#?}");
}

/// Ends the other threads, also after a panic.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}
