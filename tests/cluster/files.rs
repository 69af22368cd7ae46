//! Files, pipes and arguments as people give them to `matrixkv`, and keys and values of any bytes on their way back.

use std::{
    fs,
    io::Write,
    path::Path,
    process::{Command, Output, Stdio},
};

use crate::{
    skipped::skipped,
    support::{Folder, Node, Plan, ctl, done, next_host, single, within},
};

const MATRIXKV: &str = env!("CARGO_BIN_EXE_matrixkv");

fn fed(command: &mut Command, input: &[u8]) -> Output {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // A command that refuses its arguments reads nothing.
    let _ = child.stdin.take().unwrap().write_all(input);
    child.wait_with_output().unwrap()
}

/// The standard output of a `ctl` that gets `input`, and must succeed.
fn piped(node: &Node, arguments: &[&str], input: &[u8]) -> Vec<u8> {
    let url = format!("http://{}/", node.plan.address());
    let output = fed(Command::new(MATRIXKV).args(["ctl", "--node", &url]).args(arguments), input);
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn has_controls(text: &str) -> bool {
    text.contains(|letter: char| letter.is_control() && !"\t\n".contains(letter))
}

#[test]
fn keys_go_in_and_out_through_files_and_pipes() {
    needs_linux!();
    let folder = Folder::new();
    let mut plan = Plan::member(&folder.0, &next_host(), "", "");
    plan.arguments = vec!["--shard-capacity", "1.5MB"];
    let mut node = plan.start();
    node.wait_until_ready();
    within("it serves", || node.writes("k", "v"));
    assert!(done(&node, &["config", "show"]).contains("1536KB"));
    saved_files_are_loaded(&node);
    a_deletion_goes_beyond_its_count(&node);
    writes_have_conditions_and_ttls(&node);
    a_scan_is_loaded_back(&node);
    no_output_has_control_characters(&node);
    settings_have_units(&node);
    a_token_may_be_in_a_file(&node, &folder.0);
    let plan = node.stop();
    let rows = Command::new(MATRIXKV).arg("inspect").arg(plan.data()).arg("--rows").output().unwrap().stdout;
    for text in [String::from_utf8(rows).unwrap(), fs::read_to_string(plan.folder.join("log")).unwrap()] {
        assert!(text.contains("[2J") && !has_controls(&text), "{text:?}");
    }
}

fn saved_files_are_loaded(node: &Node) {
    for file in [utf16("f/a\tÄ\r\n\r\nf/b\t2\r\n"), "\u{feff}key;value\rf/a;\"Ä\"\rf/b;2\r".into()] {
        piped(node, &["load", "-"], &file);
        piped(node, &["verify", "-", "--give-up", "1m"], &file);
        assert_eq!(done(node, &["scan"]), "f/a\tÄ\nf/b\t2\nk\tv\n");
        assert_eq!(done(node, &["delete", "f/", "--prefix"]), "2 keys that begin with \"f/\" are deleted\n");
    }
    let output = fed(Command::new(MATRIXKV).args(["ctl", "--node", &node.plan.host, "load", "-"]), b"a\t1\nb\t\xe4\n");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && stderr.contains("line 2") && stderr.contains("UTF-8"), "{stderr}");
    for (file, option) in [("a\t1\n\"b\"\t\"2\"\n", "--format csv"), ("key\tvalue\na\t1\n", "--header")] {
        let output = fed(Command::new(MATRIXKV).args(["ctl", "--node", &node.plan.host, "load", "-"]), file.as_bytes());
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && stderr.contains(option), "{stderr}");
    }
    assert!(node.has_nothing_at("a"), "a bad file writes nothing");
    for command in ["load", "verify"] {
        let cut = b"# matrixkv rows\na\t1\nb\t25";
        let output = fed(Command::new(MATRIXKV).args(["ctl", "--node", &node.plan.host, command, "-"]), cut);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(1) && stderr.contains("input:3: the last line has no line end"),
            "{stderr}"
        );
    }
    assert!(node.has_nothing_at("b"), "a file that is cut off writes nothing");
}

fn a_deletion_goes_beyond_its_count(node: &Node) {
    let pairs: String = (0..10_100).map(|number| format!("f/{number}\t1\n")).collect();
    piped(node, &["load", "-"], pairs.as_bytes());
    assert_eq!(done(node, &["scan", "--prefix", "f/"]).lines().count(), 10_100, "only a terminal has a limit");
    let output = fed(Command::new(MATRIXKV).args(["ctl", "--node", &node.plan.host, "delete", "f/", "--prefix"]), b"");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "at least 10000 keys that begin with \"f/\" are deleted\n");
    assert!(String::from_utf8_lossy(&output.stderr).contains("the whole range is deleted"), "{output:?}");
    assert_eq!(done(node, &["scan"]), "k\tv\n");
}

fn writes_have_conditions_and_ttls(node: &Node) {
    let version = done(node, &["get", "k", "--print-version"]);
    for (command, code) in [
        ("set k 1 --if-absent", 1),
        ("set new 1 --if-present", 1),
        ("set k -1 --if-version VERSION --ttl 1H", 0),
        ("set k 2 --if-version VERSION", 1),
        ("delete k --if-version VERSION", 1),
        ("set k 2 --ttl 1M", 2),
        ("set k", 2),
        ("delete --prefix=", 2),
        ("delete k --prefix k", 2),
        ("set new - --if-absent", 0),
    ] {
        let command = command.replace("VERSION", version.trim());
        let (found, _, stderr) = ctl(node, &command.split(' ').collect::<Vec<_>>());
        assert_eq!(found, code, "{command}: {stderr}");
    }
    let dash = fed(Command::new(MATRIXKV).args(["ctl", "--node", &node.plan.host, "set", "k", "-"]), b"input");
    assert_eq!(dash.status.code(), Some(2), "the dash may mean the input");
    assert!(node.reads("k", "-1") && node.reads("new", "-"));
    assert!(node.request("GET", "/kv/k", b"").head.contains("\r\nttl: 3"));
}

fn a_scan_is_loaded_back(node: &Node) {
    let bytes: Vec<u8> = (0..=255).collect();
    // Two of them fill a page.
    let long = vec![b'x'; 600 << 10];
    let values = [("é/0", &b"one\nother\tkey\n"[..]), ("é/1", &long), ("é/2", &long), ("é/3", &bytes), ("é/4", b"")];
    values.iter().for_each(|(key, value)| drop(piped(node, &["set", key], value)));
    piped(node, &["load", "-"], "# matrixkv rows\né/\\xff\tin\né0\tout\n\\xc2\\xc0\tout\n".as_bytes());
    let rows = piped(node, &["scan", "--prefix", "é/", "--all"], b"");
    assert!(done(node, &["-o", "json", "delete", "--prefix", "é/"]).contains("\"deleted\":6"));
    assert_eq!(done(node, &["scan", "é"]), "é0\tout\n");
    // The second key lies between the keys of this prefix and the next letter.
    assert!(!done(node, &["-o", "json", "scan", "--prefix", "¿"]).contains("out"));
    piped(node, &["load", "-"], &rows);
    values.iter().for_each(|(key, value)| assert!(piped(node, &["get", key], b"") == *value, "{key}"));
    assert_eq!(node.request("GET", "/kv/%C3%A9/%FF", b"").body, "in");
    done(node, &["delete", "--prefix", "é"]);
}

fn no_output_has_control_characters(node: &Node) {
    let key = "x\x1b[2J\u{9b}\r\x7f";
    let commands: [&[&str]; 7] =
        [&["set", key, key], &["split", key], &["scan"], &["shards"], &["where", key], &["operators"], &["drain", key]];
    for (command, format) in commands.into_iter().flat_map(|command| ["text", "json"].map(|format| (command, format))) {
        let (_, stdout, stderr) = ctl(node, &[&["-o", format], command].concat());
        assert!(!has_controls(&stdout) && !has_controls(&stderr), "{command:?}: {stdout:?} {stderr:?}");
    }
    assert!(done(node, &["shards"]).contains("x\\u{1b}[2J"));
    done(node, &["set", "shown", key]);
    let get = format!("{MATRIXKV} ctl --node {} get shown", node.plan.address());
    match Command::new("script").args(["-qec", &get, "/dev/null"]).output() {
        Ok(terminal) => assert_eq!(String::from_utf8_lossy(&terminal.stdout), "x\\x1b[2J\\xc2\\x9b\\r\\x7f\r\n"),
        Err(_) => skipped("there is no `script`, which makes a terminal"),
    }
}

fn settings_have_units(node: &Node) {
    done(node, &["config", "set", "max-peer-down-time", "2H"]);
    let (code, _, stderr) = ctl(node, &["config", "set", "max-peer-down-time", "1M"]);
    assert!(code == 1 && stderr.contains("minutes or months"), "{stderr}");
    within("it is shown", || done(node, &["config", "show"]).contains("\"2h\""));
}

fn a_token_may_be_in_a_file(node: &Node, folder: &Path) {
    let added = done(node, &["user", "add", "root", "--role", "admin"]);
    let file = folder.join("token");
    fs::write(&file, utf16(&format!("{}\r\n", added.lines().last().unwrap()))).unwrap();
    assert_eq!(ctl(node, &["get", "new"]).0, 1);
    assert_eq!(done(node, &["--token", &format!("file:{}", file.display()), "get", "new"]), "-");
}

#[test]
fn a_check_fails_for_a_likely_mistake_with_which_a_node_starts() {
    let check = |text: &[u8]| fed(Command::new(MATRIXKV).args(["config", "check", "-"]), text);
    let folder = Folder::new();
    let mistake = "labels = [['zone', '${ZONE}']]";
    let node = single(&folder, mistake);
    let output = check(&utf16(&node.plan.config));
    assert_eq!(output.status.code(), Some(1));
    for text in [node.log(), String::from_utf8(output.stderr).unwrap()] {
        assert!(text.contains("a file expands no variables"), "{text}");
    }
    assert!(check(&utf16(&node.plan.config.replace(mistake, ""))).status.success());
    let stderr = String::from_utf8(check(b"\n# \xc5\xe4\xd6\xc3\n").stderr).unwrap();
    assert!(stderr.contains("line 2") && stderr.contains("save it as UTF-8"), "{stderr}");
    node.stop();
}

#[test]
fn an_error_that_quotes_a_file_has_no_control_characters() {
    let folder = Folder::new();
    let node = single(&folder, "");
    let txn = ["ctl", "--node", &node.plan.host, "txn", "-"];
    for (command, file) in [(&["config", "check", "-"][..], "a\x1b[2J = 1"), (&txn, r#"{"\u001b[2J":1}"#)] {
        let stderr = String::from_utf8(fed(Command::new(MATRIXKV).args(command), file.as_bytes()).stderr).unwrap();
        assert!(stderr.contains("[2J") && !has_controls(&stderr), "{stderr:?}");
    }
}

#[test]
fn a_huge_file_is_refused_under_a_memory_cap() {
    needs_linux!();
    let folder = Folder::new();
    let node = single(&folder, "");
    within("it serves", || node.writes("k", "v"));
    done(&node, &["backup", folder.0.join("backup").to_str().unwrap()]);
    for name in ["zeros", "backup/000001.rows"] {
        let file = fs::File::options().create(true).append(true).open(folder.0.join(name)).unwrap();
        file.set_len(3 << 30).unwrap();
    }
    for (command, why) in [
        ("$0 config check zeros", "larger than the limit of 1 MiB"),
        ("$0 config check - < zeros", "larger than the limit of 1 MiB"),
        ("$0 ctl --token file:zeros status", "larger than the limit of 1 MiB"),
        ("$0 ctl txn zeros", "larger than the limit of 64 MiB"),
        ("$0 ctl load zeros", "a third of the memory"),
        ("$0 ctl load - < zeros", "line 1 is longer than the limit"),
        ("seq 100000000 | sed 's/$/,v/' | $0 ctl load -", "too many rows"),
        ("$0 ctl backup backup --verify", "too long to be read"),
    ] {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("ulimit -v 2000000; {command}"), MATRIXKV]).current_dir(&folder.0);
        let output = shell.env("MATRIXKV_NODES", node.plan.address()).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(matches!(output.status.code(), Some(1 | 2)) && stderr.contains(why), "{command}: {output:?}");
    }
}

#[test]
fn a_tilde_is_the_home_folder_unless_data_are_in_a_folder_of_that_name() {
    let folder = Folder::new();
    let mut plan = Plan::member(&folder.0, &next_host(), "", "");
    plan.config = plan.config.replace(plan.data().to_str().unwrap(), "~/kv");
    let (home, literal) = (folder.0.join("home"), folder.0.join("~"));
    fs::create_dir(&home).unwrap();
    let settings = [format!("--chdir={}", folder.0.display()), format!("HOME={}", home.display())];
    plan.launcher = ["env"].into_iter().chain(settings.map(|setting| &*setting.leak())).collect();
    let mut node = plan.start();
    node.wait_until_ready();
    within("it serves", || node.writes("k", "v"));
    node.stop();
    assert!(home.join("kv/store.redb").exists() && !literal.exists());

    fs::rename(&home, &literal).unwrap();
    fs::create_dir(&home).unwrap();
    let mut node = plan.start();
    node.wait_until_ready();
    within("it has its data", || node.reads("k", "v"));
    assert!(node.log().contains("write \"./~/kv\"") && !home.join("kv").exists(), "{}", node.log());
    node.stop();
}
