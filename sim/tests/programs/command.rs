//! Tests `matrixkv-sim chaos -- COMMAND`. The command is this test binary itself, which detects that role from its
//! environment variables.

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Output},
    time::{Duration, Instant},
};

use crate::skipped::skipped;

fn chaos(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv-sim"));
    // Without `CARGO`, the simulator uses the server binary next to it instead of building one.
    command.env_remove("CARGO").arg("chaos").args(arguments).output().unwrap()
}

/// Returns true if this process is the command under `chaos`. Otherwise runs the test `name` as that command, asserts
/// that it passes, and returns false.
pub fn is_command(name: &str, seconds: &str) -> bool {
    if std::env::var_os("MATRIXKV_CHAOS").is_some() {
        return true;
    }
    let own = std::env::current_exe().unwrap();
    let output = chaos(&["--seed", "1", "--seconds", seconds, "--", own.to_str().unwrap(), name]);
    let (printed, progress) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && printed.contains("1 passed"), "{printed}{progress}");
    false
}

/// Sends `request` to the first address in `variable`. Returns the whole response, which is empty if the connection
/// breaks.
fn exchange(variable: &str, request: &str) -> String {
    exchange_at(std::env::var(variable).unwrap().split(',').next().unwrap(), request)
}

fn exchange_at(address: &str, request: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    let mut answer = String::new();
    let _ = stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_string(&mut answer));
    answer
}

/// Sends an HTTP request, and returns the status and body of the response.
pub fn ask(variable: &str, line: &str, body: &str) -> Option<(u16, String)> {
    let head = format!("{line} HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\ncontent-length: {}", body.len());
    let answer = exchange(variable, &format!("{head}\r\n\r\n{body}"));
    Some((answer.get(9..12)?.parse().unwrap(), answer.split_once("\r\n\r\n")?.1.to_owned()))
}

#[test]
fn a_loop_of_writes_meets_each_outcome() {
    if !is_command("a_loop_of_writes_meets_each_outcome", "60") {
        return;
    }
    let (began, mut seen) = (Instant::now(), BTreeSet::new());
    while seen != BTreeSet::from([None, Some(200), Some(503), Some(504)]) {
        assert!(began.elapsed() < Duration::from_secs(60), "only {seen:?}");
        seen.insert(ask("MATRIXKV_NODES", "PUT /kv/key", "value").map(|(status, _)| status));
    }
}

#[test]
fn a_quick_command_begins_under_a_fault_and_gets_a_warning() {
    let progress = |options: &[&str]| {
        let output = chaos(&[&["--seed", "1"], options, &["--", "sh", "-c", "echo begun >&2"]].concat());
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let usual = progress(&[]);
    let (before, after) = usual.split_once("begun\n").expect(&usual);
    assert!(before.contains("lost-answers: ") && after.contains("warning: the command has met only"), "{usual}");
    let calm = progress(&["--seconds", "0"]);
    assert!(calm.ends_with("begun\nchaos: ok after 0 faults\n"), "{calm}");
}

#[test]
fn a_command_does_not_inherit_the_credentials_of_another_cluster() {
    let credentials = ["MATRIXKV_CA", "MATRIXKV_CERT", "MATRIXKV_KEY", "MATRIXKV_TOKEN"].map(|name| (name, "other"));
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv-sim"));
    command.env_remove("CARGO").envs(credentials).args(["chaos", "--seed", "1", "--seconds", "0", "--", "env"]);
    let printed = String::from_utf8(command.output().unwrap().stdout).unwrap();
    let has = |name: &str| printed.lines().any(|line| line.starts_with(&format!("{name}=")));
    assert!(has("MATRIXKV_NODES"));
    for (name, _) in credentials {
        assert!(!has(name), "{name}");
    }
}

#[test]
fn a_command_orders_faults_and_healing() {
    if !is_command("a_command_orders_faults_and_healing", "0") {
        return;
    }
    let order = |line, body| ask("MATRIXKV_CHAOS", line, body).unwrap();
    assert_eq!(order("POST /fault", r#"{"fault": "lost-answers", "lasts": "10m"}"#).0, 200);
    assert_eq!(ask("MATRIXKV_NODES", "PUT /kv/a", "1"), None);
    assert_eq!(exchange("MATRIXKV_REDIS", "SET b 2\r\n"), "");
    assert_eq!(order("POST /heal", "").0, 200);
    assert_eq!(ask("MATRIXKV_NODES", "GET /kv/a", ""), Some((200, "1".into())));
    assert_eq!(exchange("MATRIXKV_REDIS", "GET b\r\nQUIT\r\n"), "$1\r\n2\r\n+OK\r\n");

    assert_eq!(order("POST /fault", r#"{"fault": "kill", "node": "leader of key a"}"#).0, 200);
    let (status, why) = order("POST /fault", "clock-jump");
    assert!(status == 409 && why.contains("since it exists only in simulations"), "{why}");
    let (status, why) = order("POST /fault", "partition");
    assert!(status == 400 && why.contains("did you mean") && why.contains(r#"\"split\"?)"#), "{why}");
    let (status, why) = order("POST /fault", r#"{"fault": "kill", "down": 2}"#);
    assert!(status == 400 && why.contains("down: "), "{why}");
}

#[test]
fn the_links_between_nodes_are_cut_and_delayed() {
    if !is_command("the_links_between_nodes_are_cut_and_delayed", "0") {
        return;
    }
    let order = |line, body| assert_eq!(ask("MATRIXKV_CHAOS", line, body).unwrap().0, 200, "{line} {body}");
    let nodes = std::env::var("MATRIXKV_NODES").unwrap();
    let nodes = Vec::from_iter(nodes.split(','));
    let takes_write = |node: usize| {
        let request = "PUT /kv/a HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\ncontent-length: 1\r\n\r\n1";
        exchange_at(nodes[node], request).starts_with("HTTP/1.1 200")
    };
    let eventually = |what: &str, holds: &dyn Fn() -> bool| {
        let began = Instant::now();
        while !holds() {
            assert!(began.elapsed() < Duration::from_secs(60), "timed out waiting until {what}");
        }
    };

    order("POST /fault", r#"{"fault": "isolate", "node": "node0", "lasts": "10m"}"#);
    eventually("the isolated node fails a write", &|| !takes_write(0));
    eventually("the majority takes a write", &|| takes_write(1));
    assert!(!takes_write(0), "the isolated node has reached the majority");
    order("POST /heal", "");
    eventually("the healed node takes a write", &|| takes_write(0));

    order("POST /fault", r#"{"fault": "delay", "links": {"latency": ["100ms", "100ms"]}, "lasts": "10m"}"#);
    eventually("a write takes a round trip between two nodes", &|| {
        let began = Instant::now();
        takes_write(0) && began.elapsed() >= Duration::from_millis(200)
    });
}

#[test]
fn each_address_that_a_node_names_has_the_faults() {
    let has_second_host = TcpListener::bind("127.0.0.2:0").is_ok();
    if !has_second_host {
        skipped("INFO names the port of the proxy only on a machine with 127.0.0.2");
    }
    if !is_command("each_address_that_a_node_names_has_the_faults", "0") {
        return;
    }
    let mut named = Vec::new();
    for given in std::env::var("MATRIXKV_REDIS").unwrap().split(',') {
        let words = |command: &str| -> Vec<String> {
            let answer = exchange_at(given, &format!("{command}\r\nQUIT\r\n"));
            answer.lines().filter(|line| !line.starts_with(['*', '$'])).map(String::from).collect()
        };
        let [master, masters, info] =
            ["SENTINEL get-master-addr-by-name matrixkv", "SENTINEL masters", "INFO"].map(words);
        let port = info.iter().find_map(|line| line.strip_prefix("tcp_port:")).unwrap();
        let mut addresses = vec![master[..2].join(":"), format!("{}:{}", masters[3], masters[5])];
        if has_second_host {
            addresses.push(format!("127.0.0.1:{port}"));
        }
        assert!(addresses.iter().all(|address| address == given), "{addresses:?} are not {given}");
        named.extend(addresses);
    }
    assert_eq!(ask("MATRIXKV_CHAOS", "POST /fault", r#"{"fault": "lost-answers", "lasts": "10m"}"#).unwrap().0, 200);
    for address in named {
        assert_eq!(exchange_at(&address, "PING\r\nQUIT\r\n"), "", "{address}");
    }
}

#[test]
fn clients_of_etcd_meet_the_faults_at_each_member() {
    if !is_command("clients_of_etcd_meet_the_faults_at_each_member", "0") {
        return;
    }
    let call = |line, body| ask("MATRIXKV_ETCD", line, body);
    let (_, members) = call("POST /v3/cluster/member/list", "{}").unwrap();
    let members: serde_json::Value = serde_json::from_str(&members).unwrap();
    let urls = members["members"].as_array().unwrap().iter().map(|member| member["clientURLs"][0].as_str().unwrap());
    let named: BTreeSet<_> = urls.map(|url| url.strip_prefix("http://").unwrap()).collect();
    assert_eq!(named, std::env::var("MATRIXKV_ETCD").unwrap().split(',').collect());

    assert_eq!(ask("MATRIXKV_CHAOS", "POST /fault", r#"{"fault": "lost-answers", "lasts": "10m"}"#).unwrap().0, 200);
    assert_eq!(call("POST /v3/kv/put", r#"{"key": "YQ==", "value": "Yg=="}"#), None);
    assert_eq!(ask("MATRIXKV_CHAOS", "POST /heal", "").unwrap().0, 200);
    let (status, found) = call("POST /v3/kv/range", r#"{"key": "YQ=="}"#).unwrap();
    assert!(status == 200 && found.contains("Yg=="), "{found}");
}

#[test]
fn the_command_for_another_run_of_a_plan_draws_the_same_knobs() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let (plan, data) = (folder.join("plan without a seed.toml"), folder.join("plan-without-a-seed"));
    std::fs::write(&plan, "heal-at = '1s'").unwrap();
    let first = chaos(&["--plan", plan.to_str().unwrap(), "--dir", data.to_str().unwrap(), "--", "false"]).stderr;
    let first = String::from_utf8(first).unwrap();
    let again = first.lines().find_map(|line| line.strip_prefix("chaos: again: ")).expect(&first);
    let second = Command::new("sh").args(["-c", again]).env_remove("CARGO").output().unwrap().stderr;
    assert_eq!(String::from_utf8(second).unwrap().lines().next(), first.lines().next(), "the seeds differ");
}

#[test]
fn an_interrupted_command_may_clean_up() {
    let script = "trap 'sleep 0.2; echo clean; exit' TERM; kill -TERM $PPID; sleep 60 >/dev/null 2>&1 & wait";
    let folder = concat!(env!("CARGO_TARGET_TMPDIR"), "/cleaning-command");
    let output = chaos(&["--seconds", "0", "--dir", folder, "--", "sh", "-c", script]);
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(2), &b"clean\n"[..]));
}

#[test]
fn the_run_fails_with_its_command_and_leaves_no_process() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("failing-command");
    let script = "sleep 600 >/dev/null 2>&1 & echo $!; exit 7";
    let output = chaos(&["--dir", folder.to_str().unwrap(), "--", "sh", "-c", script]);
    let progress = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && progress.contains("sh ended with exit status: 7"), "{progress}");
    let left: u32 = String::from_utf8_lossy(&output.stdout).trim().parse().expect("the output is the command's alone");
    if !Path::new("/proc/self").exists() {
        return skipped("the search for processes that are left needs /proc");
    }
    // A zombie process has an empty command line.
    let command_line = |process: &Path| std::fs::read_to_string(process.join("cmdline")).unwrap_or_default();
    assert_eq!(command_line(&Path::new("/proc").join(left.to_string())), "");
    let mut processes = std::fs::read_dir("/proc").unwrap().flatten();
    assert!(!processes.any(|process| command_line(&process.path()).contains(folder.to_str().unwrap())));
}

#[test]
fn a_command_that_ctrl_c_ends_with_success_is_no_pass() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("interrupted-command");
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv-sim"));
    command.env_remove("CARGO").process_group(0).args(["chaos", "--seconds", "0", "--dir"]).arg(&folder);
    command.arg("--json").arg(folder.join("result.json")).args(["--", "sh", "-c", "trap 'exit 0' INT; kill -INT 0"]);
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(std::fs::read_to_string(folder.join("result.json")).unwrap().contains(r#""verdict":"undecided""#));
}

#[test]
fn dropped_answers_are_named_and_writes_that_never_worked_are_no_pass() {
    if std::env::var_os("MATRIXKV_CHAOS").is_some() {
        assert_eq!(exchange("MATRIXKV_REDIS", "QUIT\r\n"), "+OK\r\n");
        assert_eq!(
            ask("MATRIXKV_CHAOS", "POST /fault", r#"{"fault": "lost-answers", "lasts": "10m"}"#).unwrap().0,
            200
        );
        assert_eq!(exchange("MATRIXKV_REDIS", "*3\r\n$3\r\nset\r\n$1\r\nb\r\n$2\r\n\x1bc\r\n"), "");
        for number in 0..20 {
            assert_eq!(ask("MATRIXKV_NODES", &format!("PUT /kv/a{number}"), "1"), None);
            assert_eq!(ask("MATRIXKV_NODES", "POST /txn", "no JSON"), None);
        }
        return;
    }
    let folder = concat!(env!("CARGO_TARGET_TMPDIR"), "/dropped-answers");
    let own = std::env::current_exe().unwrap();
    let output = chaos(&["--seconds", "0", "--dir", folder, "--", own.to_str().unwrap(), "dropped_answers_are_named"]);
    let progress = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    for words in [r#"SET "b" "\x1bc" -> "#, r#"PUT "a19" value="1" -> "#, "none of the 20 calls of POST /txn worked"] {
        assert!(progress.contains(words), "{words}: {progress}");
    }
    assert_eq!(std::fs::read_to_string(format!("{folder}/dropped-answers.log")).unwrap().lines().count(), 41);
}

/// `sh` stands in for cargo, so `demo` is a script.
#[test]
fn under_the_alias_the_server_is_built_as_for_the_demo() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("alias");
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("demo"), "echo help; echo \"demo $* [$CARGO_PKG_NAME]\" >&2; exit 9").unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv-sim"));
    command.envs([("CARGO", "sh"), ("MATRIXKV_SIM_ALIAS", "1"), ("CARGO_PKG_NAME", "sim")]).current_dir(folder);
    let output = command.arg("chaos").output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "demo --help []\nthe server cannot be built: exit status: 9\n");
    assert_eq!((output.status.code(), output.stdout.len()), (Some(2), 0));
}

/// `sh` stands in for cargo, so `build` is a script.
#[test]
fn in_a_target_folder_the_server_is_built_first() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("cargo-run");
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("build"), "exit 9").unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv-sim"));
    let output = command.env("CARGO", "sh").current_dir(folder).arg("chaos").output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "the server cannot be built: exit status: 9\n");
}
