//! Clients cannot fill the memory of a node: `limits.memory-max` bounds bodies, logs, caches and queues.

use std::{
    fs,
    time::{Duration, Instant},
};

use crate::support::{Folder, Line, Node, Plan, next_host, single, within};

pub const MB: usize = 1 << 20;

/// The most memory that the process ever had, in bytes.
pub fn peak(node: &Node) -> usize {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().strip_suffix(" kB").unwrap().parse::<usize>().unwrap() << 10
}

/// The second check can fail only where the system's setting is `always`.
#[test]
fn a_node_has_no_huge_pages() {
    needs_linux!();
    let folder = Folder::new();
    let node = single(&folder, "");
    for (file, field) in [("status", "THP_enabled:"), ("smaps_rollup", "AnonHugePages:")] {
        let text = fs::read_to_string(format!("/proc/{}/{file}", node.pid())).unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
        assert_eq!(value, Some("0"), "{field}");
    }
}

/// Clients that send all of a long body but its last byte. With `memory-max = "4GB"` they took 202 MB.
#[test]
fn bodies_that_never_end_take_bounded_memory() {
    needs_linux!();
    let folder = Folder::new();
    let node = single(&folder, "[limits]\nmemory-max = \"64MB\"\nrequest-deadline = \"50s\"\n");
    let before = peak(&node);
    let body = vec![b' '; 4 * MB];
    let head = format!("POST /set HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n", body.len() + 1);
    let mut lines: Vec<Line> = (0..50).map(|_| Line::open(&node.plan.address())).collect();
    for line in &mut lines {
        // A node that refuses the rest closes the connection.
        let _ = std::io::Write::write_all(&mut line.0, &[head.as_bytes(), &body].concat());
    }
    let refused = lines.last_mut().unwrap().answer();
    assert!(refused.status == 0 || refused.body.contains("limits.memory-max"), "{refused:?}");
    let grown = peak(&node) - before;
    assert!(grown < 50 * MB, "50 bodies of 4 MB took {} MB", grown / MB);
    drop(lines);
    within("there is memory again", || node.writes("k", "v"));
    node.stop();
}

/// Clients that ask for a long value and read nothing of the answers. Each asks ten times, since the system's buffers
/// take up to 36 MB. Without the limit 20 of them took 175 MB.
#[test]
fn unread_answers_take_bounded_memory() {
    needs_linux!();
    let folder = Folder::new();
    let node = single(&folder, "[limits]\nmemory-max = \"64MB\"\nrequest-deadline = \"50s\"\n");
    let value = "v".repeat(7 * MB);
    let request = "GET /get?key=long HTTP/1.1\r\nhost: x\r\n\r\n".repeat(10);
    within("the value is written", || node.set("long", &value).status == 200);
    let before = peak(&node);
    let mut lines: Vec<Line> = (0..20).map(|_| Line::open(&node.plan.address())).collect();
    for line in &mut lines {
        std::io::Write::write_all(&mut line.0, request.as_bytes()).unwrap();
    }
    within("one more is refused", || node.get("long").body.contains("limits.memory-max"));
    let grown = peak(&node).saturating_sub(before);
    assert!(grown < 100 * MB, "answers of 7 MB took {} MB", grown / MB);
    drop(lines);
    within("there is memory again", || node.get("long").status == 200);
    node.stop();
}

/// Four nodes that may have 256 MB each, half of them by `limits.memory-max`, as in containers of that size. Values of
/// 1 MB go to 300 keys as fast as one client writes. None needs more, and what was acknowledged is there.
#[test]
#[ignore = "takes some minutes: run by `just soak`"]
fn large_values_do_not_fill_small_nodes() {
    const LASTS: Duration = Duration::from_secs(120);
    let folder = Folder::new();
    let limits = "capacity = \"20GB\"\n[limits]\nmemory-max = \"128MB\"\n";
    let first = Plan::member(&folder.0, &next_host(), "", limits);
    let mut plans = vec![first.clone()];
    for _ in 0..3 {
        let plan = Plan::store(&folder.0, &next_host(), &[&first.host]);
        let config = plan.config.replace("capacity = \"1GB\"\n", limits);
        plans.push(Plan { config, ..plan });
    }
    let mut nodes: Vec<Node> = plans.iter().map(Plan::start).collect();
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let mut acknowledged = vec![None; 300];
    let (began, mut written, mut refused) = (Instant::now(), 0, 0);
    while began.elapsed() < LASTS {
        let (key, mark) = (written % 300, format!("{written:08}"));
        let answer = nodes[written % 4].set(&format!("k{key:03}"), &mark.repeat(MB / 8));
        match answer.status {
            200 => acknowledged[key] = Some(mark),
            // It may have happened: either value is right.
            504 => acknowledged[key] = None,
            503 => refused += 1,
            _ => panic!("{answer:?}"),
        }
        written += 1;
    }
    let peaks: Vec<_> = nodes.iter().map(|node| peak(node) / MB).collect();
    println!("{written} writes of 1 MB, {refused} refused; the nodes had up to {peaks:?} MB");
    for (key, mark) in acknowledged.into_iter().enumerate().filter_map(|(key, mark)| Some((key, mark?))) {
        within("an acknowledged value is there", || nodes[0].get(&format!("k{key:03}")).body.contains(&mark));
    }
    // Without `cli::memory::configure_allocator` it was more than 200 MB. A container also counts the buffers of its sockets.
    assert!(peaks.iter().all(|peak| *peak < 180), "the nodes had up to {peaks:?} MB");
    assert!(written > refused * 2, "{refused} of {written} writes were refused");
}
