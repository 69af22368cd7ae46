//! The first snippets of the README and of the guides to etcd and Redis, run by a shell with the stock tools. Their
//! ports are fixed, so each test has a network of its own.

use std::{
    env,
    io::{BufRead, BufReader},
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
};

use crate::{
    namespace::is_in_namespace,
    skipped::skipped,
    support::{Folder, signal, wait, within},
};

/// The lines of each block of code on a page.
fn blocks(page: &str) -> impl Iterator<Item = &str> {
    page.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap().1)
}

/// Whether a command of the shell succeeds.
fn works(script: &str) -> bool {
    Command::new("sh").args(["-c", script]).output().unwrap().status.success()
}

/// Whether all `tools` are installed. If not, the test says so.
fn has(tools: &[&str]) -> bool {
    let missing = tools.iter().find(|tool| !works(&format!("command -v {tool}")));
    missing.inspect(|tool| skipped(&format!("a snippet of the manual needs {tool}"))).is_none()
}

/// The shell of a new user, in an empty folder and with `matrixkv` installed.
struct Shell(Folder);

impl Shell {
    fn command(&self, script: &str) -> Command {
        let installed = Path::new(env!("CARGO_BIN_EXE_matrixkv")).parent().unwrap().display();
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(&self.0.0).stdin(Stdio::null()).env_clear();
        shell.env("PATH", format!("{installed}:{}", env::var("PATH").unwrap())).env("TMPDIR", &self.0.0);
        shell
    }

    /// The output of a script that must succeed.
    fn run(&self, script: &str) -> String {
        let output = self.command(script).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts a command that keeps its terminal.
    fn start(&self, line: &str) -> Server {
        Server(self.command(&format!("exec env {line}")).stdout(Stdio::piped()).spawn().unwrap())
    }

    /// Starts a node, and returns as soon as it listens at `port`, which is before it is ready.
    fn start_node(&self, line: &str, port: u16) -> Server {
        let node = self.start(line);
        within("the node listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        node
    }
}

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        signal("-INT", self.0.id());
        wait(&mut self.0);
    }
}

#[test]
fn the_readme_s_commands_print_what_it_shows() {
    if !has(&["curl"]) || !is_in_namespace("true") {
        return;
    }
    let shell = Shell(Folder::new());
    let session = blocks(include_str!("../../README.md")).next().unwrap();
    let mut steps = session.split("$ ").skip(1).map(|step| step.split_once('\n').unwrap());
    let (start, shown) = steps.next().unwrap();
    let mut demo = shell.start(&start.replace("cargo", "matrixkv"));
    let (node0, shown_pid) = shown.lines().next().unwrap().rsplit_once(' ').unwrap();
    let mut lines = BufReader::new(demo.0.stdout.as_mut().unwrap()).lines().map(Result::unwrap);
    let pid = lines.find_map(|line| Some(line.strip_prefix(node0)?.trim().to_owned())).unwrap();
    for (command, shown) in steps {
        assert_eq!(shell.run(&command.replace(shown_pid, &pid)), shown.trim_end(), "{command}");
    }
}

#[test]
fn the_guide_to_etcd_begins_with_commands_that_work() {
    if !has(&["etcdctl", "curl"]) || !is_in_namespace("true") {
        return;
    }
    let shell = Shell(Folder::new());
    let (start, clients) = blocks(include_str!("../../docs/etcd.md")).next().unwrap().split_once('\n').unwrap();
    let _node = shell.start_node(start, 2379);
    let printed = shell.run(clients);
    assert!(printed.starts_with("OK\ngreeting\nhello\n") && printed.contains(r#""value":"aGVsbG8=""#), "{printed}");
}

#[test]
fn the_guide_to_redis_begins_with_a_program_that_works() {
    // The packages of a distribution are only for its own Python.
    let pythons = ["python3", "/usr/bin/python3"];
    let Some(python) = pythons.into_iter().find(|python| works(&format!("{python} -Ic 'import redis'"))) else {
        return skipped("a snippet of the manual needs Python with the package redis");
    };
    if !is_in_namespace("true") {
        return;
    }
    let shell = Shell(Folder::new());
    let mut blocks = blocks(include_str!("../../docs/redis.md"));
    let _node = shell.start_node(blocks.next().unwrap(), 6379);
    let program = format!("{}print(store.get('sold'))", blocks.next().unwrap());
    assert_eq!(shell.run(&format!("{python} - <<'END'\n{program}\nEND")), "b'1'\n");
}
