//! Configuration files as a user writes them: what each key does, what is refused and in which words, and that
//! code, reference and shipped files agree.

#![allow(clippy::disallowed_methods, reason = "a test reads the documentation")]

use std::time::Duration;
use std::{
    assert_matches,
    path::{Path, PathBuf},
};

use matrixkv::config::{ClusterSettings, Config, ConfigError, KEYS, KeyInfo, Warning, default_toml};

/// The least that makes a configuration valid.
const PROPHET_NODE: &str = "prophet.prophet-node = true\n";

/// A valid value other than the default, for each key.
const OTHER_VALUES: &[(&str, &str)] = &[
    ("host", r#""node0""#),
    ("peers", "[\"node0\"]\nhost = \"node0\""),
    ("bind", "\"0.0.0.0\"\nhost = \"node0\""),
    ("addr-raft", r#""127.0.0.1:1""#),
    ("addr-advertise-raft", r#""node0:2""#),
    ("addr-client", r#""[::1]:3""#),
    ("addr-advertise-client", r#""node0.example:4""#),
    ("dir-data", r#""/data""#),
    ("labels", r#"[["zone", "z1"], ["rack", "r1"]]"#),
    ("capacity", r#""2TB""#),
    ("shutdown-delay", r#""5s""#),
    ("hold-upgrade", "true"),
    ("disown-incarnation", "3"),
    ("restored", "\"monday\""),
    ("await-restore", "true"),
    ("redis.addr", r#""127.0.0.1:6379""#),
    ("redis.advertise-addr", "\"node0:7000\"\nredis.addr = \"127.0.0.1:6379\""),
    ("redis.pipeline-order", r#""shard""#),
    ("etcd.addr", r#""127.0.0.1:2479""#),
    ("etcd.advertise-addr", "\"node0:7000\"\netcd.addr = \"127.0.0.1:2479\""),
    ("etcd.auto-compaction-retention", r#""5m""#),
    ("etcd.lease-checkpoints", "false"),
    ("etcd.reported-version", r#""3.6.0""#),
    ("monitor.addr", r#""127.0.0.1:9464""#),
    ("security.secret-path", r#""cluster.secret""#),
    ("security.ca-path", r#""b.pem""#),
    ("security.cert-path", r#""b.pem""#),
    ("security.key-path", r#""b.pem""#),
    ("security.client-cert-auth", "false"),
    ("security.token-auth", "false"),
    ("security.trusted-networks", r#"["10.0.0.0/8", "fd00::1"]"#),
    ("security.host-names", r#"["kv.example.com"]"#),
    ("security.insecure", "true"),
    ("raft.tick-interval", r#""50ms""#),
    ("raft.heartbeat-ticks", "1"),
    ("raft.election-timeout-ticks", "20"),
    ("raft.quiet-after-ticks", "7"),
    ("raft.max-entry-bytes", r#""200MB""#),
    ("raft.max-size-per-msg", r#""2MB""#),
    ("raft.max-inflight-msgs", "16"),
    ("raft.batch-bytes-max", r#""1MB""#),
    ("raft.raft-log.compact-threshold", "16"),
    ("raft.raft-log.keep-replicated", "16"),
    ("raft.raft-log.compact-bytes", r#""1MB""#),
    ("snapshot.snap-chunk-size", r#""1MB""#),
    ("snapshot.max-concurrency-snap-chunks", "2"),
    ("replication.max-peer-down-time", r#""15s""#),
    ("replication.shard-heartbeat-duration", r#""1s""#),
    ("replication.store-heartbeat-duration", r#""1s""#),
    ("replication.shard-state-check-duration", r#""1s""#),
    ("prophet.name", r#""node0""#),
    ("prophet.rpc-addr", r#""127.0.0.1:5""#),
    ("prophet.rpc-advertise-addr", r#""node0:5""#),
    ("prophet.prophet-node", "true"),
    ("prophet.external-etcd", r#"["http://node0:8084"]"#),
    ("prophet.founding-wait", r#""0s""#),
    ("prophet.schedule.max-container-down-time", r#""10s""#),
    ("prophet.schedule.leader-schedule-limit", "0"),
    ("prophet.schedule.resource-schedule-limit", "1"),
    ("prophet.schedule.replica-schedule-limit", "1"),
    ("prophet.schedule.max-snapshot-count", "1"),
    ("prophet.schedule.max-pending-peer-count", "1"),
    ("prophet.schedule.merge-after", r#""10m""#),
    ("prophet.schedule.split-load", "500"),
    ("prophet.schedule.avoid-leaders", r#"["node2"]"#),
    ("prophet.schedule.prefer-leaders", r#"[["zone", "a"]]"#),
    ("prophet.schedule.low-space-ratio", "1"),
    ("prophet.schedule.high-space-ratio", "0.5"),
    ("prophet.embed-etcd.join", r#""http://node0:8085, http://node1:8085/""#),
    ("prophet.embed-etcd.initial-cluster-state", r#""existing""#),
    ("prophet.embed-etcd.client-urls", r#""http://127.0.0.1:6""#),
    ("prophet.embed-etcd.advertise-client-urls", r#""http://node0:6""#),
    ("prophet.embed-etcd.peer-urls", r#""http://127.0.0.1:7""#),
    ("prophet.embed-etcd.advertise-peer-urls", r#""http://node0:7""#),
    ("prophet.replication.max-replicas", "5"),
    ("prophet.replication.location-labels", r#"["zone"]"#),
    ("prophet.replication.initial-split-keys", r#"["g", "n"]"#),
    ("limits.request-deadline", r#""1s""#),
    ("limits.slow-request", r#""2s""#),
    ("limits.cut-pause-max", r#""80ms""#),
    ("limits.key-bytes-max", "16"),
    ("limits.value-bytes-max", r#""1MB""#),
    ("limits.body-bytes-max", r#""1KB""#),
    ("limits.headers-max", "8"),
    ("limits.header-bytes-max", r#""8KB""#),
    ("limits.header-timeout", r#""1s""#),
    ("limits.connections-max", "1"),
    ("limits.connections-per-client-max", "1"),
    ("limits.requests-in-flight-max", "1"),
    ("limits.requests-per-client-max", "1"),
    ("limits.failed-logins-per-client-max", "1"),
    ("limits.watchers-max", "50"),
    ("limits.watch-history-bytes", r#""1MB""#),
    ("limits.backup-history-bytes", r#""1MB""#),
    ("limits.inbox-messages-max", "64"),
    ("limits.peer-queue-bytes-max", r#""1MB""#),
    ("limits.peer-queue-messages-max", "1"),
    ("limits.frame-bytes-max", r#""512MB""#),
    ("limits.proposals-pending-max", "1"),
    ("limits.reads-pending-max", "1"),
    ("limits.journal-bytes-max", r#""64KB""#),
    ("limits.file-slack-max", r#""1MB""#),
    ("limits.scrub-interval", r#""1d""#),
    ("limits.memory-max", r#""64MB""#),
    ("limits.disk-stall-max", r#""1s""#),
    ("limits.disk-reserve", r#""0B""#),
];

/// The three files of certificates, which belong together: `path` with `value`, and the others.
fn certificates(path: &str, value: &str) -> String {
    let line = |key| format!("security.{key} = {}\n", if path.ends_with(key) { value } else { "\"a.pem\"" });
    ["ca-path", "cert-path", "key-path"].map(line).concat()
}

fn read(text: &str) -> Result<(Config, Vec<Warning>), ConfigError> {
    let base = if text.contains("prophet-node") { "" } else { PROPHET_NODE };
    Config::parse(&format!("{base}{text}"), "cube.toml")
}

fn accepted(text: &str) -> Config {
    read(text).unwrap_or_else(|error| panic!("{text}: {error}")).0
}

fn refused(text: &str) -> String {
    read(text).expect_err(text).to_string()
}

fn warned(text: &str) -> Vec<String> {
    read(text).unwrap().1.iter().map(Warning::to_string).collect()
}

fn project(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

#[test]
fn every_key_changes_the_configuration_and_is_warned_about_only_where_it_does_nothing() {
    let paths: Vec<_> = OTHER_VALUES.iter().map(|(path, _)| *path).collect();
    assert_eq!(paths, KEYS.iter().map(|key| key.path).collect::<Vec<_>>());
    for (path, value) in OTHER_VALUES {
        let is_certificate = path.starts_with("security.") && path.ends_with("-path") && !path.contains("secret");
        let (text, before) = match is_certificate {
            true => (certificates(path, value), accepted(&certificates("", ""))),
            false => (format!("{path} = {value}"), Config::default()),
        };
        let (config, warnings) = read(&text).unwrap();
        assert_ne!(config, before, "{path}");
        assert_eq!(*path == "prophet.prophet-node", config == accepted(""), "{path}");
        let expected = *path == "prophet.external-etcd";
        assert_eq!(!warnings.is_empty(), expected, "{path}: {warnings:?}");
    }
}

#[test]
fn a_bad_value_of_any_key_is_refused_by_file_key_value_and_what_would_be_valid() {
    for key in KEYS {
        let base = if key.path == "prophet.prophet-node" { "" } else { PROPHET_NODE };
        for bad in ["-1", "[-1]", "\"\\u0000\""] {
            let error = Config::parse(&format!("{base}{} = {bad}", key.path), "cube.toml").unwrap_err().to_string();
            let expected = format!("cube.toml: {} = {bad}: expected {}", key.path, key.kind);
            assert_eq!(error, expected);
        }
    }
}

#[test]
fn the_defaults_are_those_of_the_specification() {
    let config = Config::default();
    assert_eq!(config.addr_raft, "127.0.0.1:20001");
    assert_eq!(config.addr_advertise_raft, "127.0.0.1:20001");
    assert_eq!(config.dir_data, Path::new(""));
    assert_eq!(config.capacity, None);
    assert_eq!(config.raft.tick_interval, Duration::from_millis(100));
    assert_eq!(config.raft.max_entry_bytes, 10 * 1_048_576);
    assert_eq!(config.cluster.max_peer_down_time, seconds(1800));
    assert!(config.prophet.name.starts_with("prophet-"));
    assert!(!config.prophet.prophet_node);
    assert_eq!(config.cluster.max_replicas, 3);
    assert_eq!(config.limits.key_bytes_max, 4096);
    assert_eq!(config.limits.value_bytes_max, 8 << 20);
    assert_eq!(config.limits.body_bytes_max, (8 << 20) + 4096 + 65536);
}

#[test]
fn an_advertised_address_follows_the_bound_one() {
    let config = accepted("addr-client = \"node0:1\"\nprophet.embed-etcd.peer-urls = \"http://node0:2/\"");
    assert_eq!(config.addr_advertise_client, "node0:1");
    assert_eq!(config.prophet.embed_etcd.advertise_peer_urls, "http://node0:2");
    assert_eq!(config.peer_address(), "node0:2");
    assert_eq!(config.client_url_address(), "127.0.0.1:2379");
}

#[test]
fn the_body_limit_follows_the_value_limit_and_a_batch_is_never_over_an_entry() {
    let config = accepted("limits.value-bytes-max = 100\nlimits.key-bytes-max = 10\nraft.max-entry-bytes = \"1KB\"");
    assert_eq!(config.limits.body_bytes_max, 100 + 10 + 65536);
    assert_eq!(config.raft.batch_bytes_max, 1024);
}

#[test]
fn heartbeats_are_lowered_to_a_fifth_of_the_shorter_down_time() {
    let relaxed = accepted("").cluster;
    assert_eq!(relaxed.heartbeat_interval(seconds(10)), seconds(10));
    let demo = accepted("replication.max-peer-down-time = \"15s\"\nprophet.schedule.max-container-down-time = \"10s\"");
    assert_eq!(demo.cluster.heartbeat_interval(seconds(10)), seconds(2));
    assert_eq!(demo.cluster.heartbeat_interval(Duration::from_millis(50)), Duration::from_millis(50));
    let hasty = ClusterSettings { max_peer_down_time: Duration::from_millis(10), ..relaxed };
    assert_eq!(hasty.heartbeat_interval(seconds(10)), Duration::from_millis(100));
}

#[test]
fn every_unknown_key_is_named_in_an_error() {
    let error = read("colour = 1\n[raft]\ntick-intervall = \"1s\"\n[raft.more]\nx = 1\n").unwrap_err().to_string();
    let mut lines = Vec::from_iter(error.lines());
    lines.sort();
    assert_eq!(
        lines,
        [
            "cube.toml: colour: unknown key; `matrixkv config default` lists all keys",
            "cube.toml: raft.more: unknown key; `matrixkv config default` lists all keys",
            "cube.toml: raft.tick-intervall: unknown key; did you mean raft.tick-interval?",
        ]
    );
}

#[test]
fn security_keys_that_do_not_fit_are_refused() {
    for (text, part) in [
        ("security.trusted-networks = [\"10.0.0.0/33\"]", "IP networks"),
        ("security.trusted-networks = [\"10.0/8\"]", "IP networks"),
        ("security.trusted-networks = \"10.0.0.0/8\"", "a list"),
        ("security.host-names = [\"kv.example.com:443\"]", "without a scheme, a port"),
        ("security.secret-path = \"s\"\nsecurity.ca-path = \"ca.crt\"", "issues its own certificate"),
    ] {
        let error = read(text).unwrap_err().to_string();
        assert!(error.contains(part), "{text}: {error}");
    }
}

#[test]
fn an_ignored_key_is_named_in_a_warning() {
    assert_eq!(
        warned("prophet.external-etcd = [\"http://a:1\"]"),
        ["cube.toml: prophet.external-etcd: ignored, because prophet.prophet-node is true"]
    );
    assert_eq!(
        warned("[prophet]\nprophet-node = false\nexternal-etcd = [\"http://a:1\"]\nembed-etcd.join = \"http://b:1\""),
        ["cube.toml: prophet.embed-etcd.join: ignored, because prophet.prophet-node is false"]
    );
}

#[test]
fn a_misspelt_or_misplaced_key_is_named_with_the_right_one() {
    for (text, meant) in [
        ("Dir_Data = \"d\"", "dir-data"),
        ("data-dir = \"d\"", "dir-data"),
        ("prophet.dir-data = \"d\"", "dir-data"),
        ("limits.memroy-max = 1", "limits.memory-max"),
        ("[secruity]\nca-path = \"ca.crt\"", "security"),
        ("security.ca_path = \"ca.crt\"", "security.ca-path"),
        ("[limit]\nmemory-max = 1", "limits"),
    ] {
        assert!(read(text).unwrap_err().to_string().ends_with(&format!("mean {meant}?")), "{text}");
    }
    let error = Config::parse("prophet.prophet_node = true", "cube.toml").unwrap_err().to_string();
    assert!(error.ends_with("did you mean prophet.prophet-node?"), "{error}");
}

#[test]
fn units_are_read_as_people_write_them() {
    let config = accepted("raft.max-entry-bytes = '2.5MB'\ncapacity = '3Gi'\nlimits.request-deadline = '9S'");
    assert_eq!((config.raft.max_entry_bytes, config.capacity), (5 << 19, Some(3 << 30)));
    assert_eq!(config.limits.request_deadline, seconds(9));
    assert!(refused("replication.max-peer-down-time = '2M'").contains("minutes or months"));
    assert!(refused("limits.request-deadline = '2M'").contains("minutes or months"));
}

#[test]
fn values_out_of_range_are_refused() {
    for (text, valid) in [
        ("addr-raft = \"node0:0\"", "expected \"host:port\", port 1 to 65535"),
        ("addr-raft = \"node0:65536\"", "expected \"host:port\""),
        ("raft.tick-interval = 100", "expected a duration from \"1ms\" to \"1m\""),
        ("raft.tick-interval = \"0s\"", "expected a duration from \"1ms\" to \"1m\""),
        ("raft.max-entry-bytes = \"99999999TB\"", "expected a size from \"1KB\" to \"1GB\""),
        ("dir-data = \"/data/store-{n}\"", "expected a path without {n}"),
        ("capacity = 0", "expected a size from \"1B\" to"),
        ("prophet.replication.max-replicas = 10", "expected a number from 1 to 9"),
        ("prophet.replication.max-replicas = \"3\"", "expected a number from 1 to 9"),
        ("prophet.replication.initial-split-keys = [\"b\", \"a\"]", "strictly ascending"),
        ("prophet.replication.initial-split-keys = [\"a\", \"a\"]", "strictly ascending"),
        ("prophet.replication.initial-split-keys = [\"\"]", "non-empty"),
        ("prophet.schedule.low-space-ratio = 1.1", "expected a number over 0, up to 1"),
        ("prophet.schedule.low-space-ratio = nan", "expected a number over 0, up to 1"),
        ("prophet.embed-etcd.join = \"http://a:1,\"", "several with commas"),
        ("prophet.embed-etcd.client-urls = \"ftp://a:1\"", "expected \"http://host:port\""),
        ("labels = [[\"zone\", \"a\"], [\"zone\", \"b\"]]", "each name once"),
        ("raft = 3", "expected a section, [raft]"),
        ("dir-data = {}", "expected a folder's path"),
    ] {
        let error = refused(text);
        assert!(error.starts_with("cube.toml: ") && error.contains(valid), "{text}: {error}");
    }
}

#[test]
fn keys_that_do_not_fit_together_are_refused() {
    for (text, expected) in [
        ("raft.heartbeat-ticks = 5", "raft.election-timeout-ticks = 10: expected more than twice raft.heartbeat-ticks"),
        ("prophet.schedule.high-space-ratio = 0.9", "low-space-ratio = 0.8: expected more than"),
        ("raft.max-entry-bytes = \"1GB\"", "raft.max-entry-bytes = \"1GB\": expected at most \"255MB\""),
        (
            "limits.frame-bytes-max = \"12MB\"\nsnapshot.snap-chunk-size = \"4MB\"",
            "snapshot.snap-chunk-size = \"4MB\": expected at most",
        ),
        (
            "limits.key-bytes-max = 1\nprophet.replication.initial-split-keys = [\"ab\"]",
            "\"ab\": expected keys of at most",
        ),
        ("prophet.prophet-node = false", "prophet.external-etcd = []: expected the client URLs"),
        ("prophet.embed-etcd.join = \"http://127.0.0.1:2380\"", "expected peer URLs of other members"),
        (
            "addr-raft = \"127.0.0.1:20002\"",
            "addr-client = \"127.0.0.1:20002\": expected an address of its own; addr-raft",
        ),
        (
            "addr-raft = \"0.0.0.0:2379\"\naddr-advertise-raft = \"a:1\"",
            "client-urls = \"http://127.0.0.1:2379\": expected an",
        ),
        ("addr-advertise-raft = \"a:1\"\naddr-advertise-client = \"a:1\"", "addr-advertise-raft has this one"),
        ("addr-raft = \"0.0.0.0:1\"", "addr-advertise-raft = \"0.0.0.0:1\": expected an address that others can dial"),
    ] {
        let error = refused(text);
        assert!(error.starts_with("cube.toml: ") && error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn addresses_that_are_not_bound_do_not_collide() {
    let store_only = "prophet.prophet-node = false\nprophet.external-etcd = [\"http://a:1\"]\n";
    accepted(&format!("{store_only}addr-raft = \"127.0.0.1:2379\""));
}

#[test]
fn a_file_that_is_not_toml_is_refused_with_the_line() {
    let error = refused("addr-raft = ");
    assert!(error.starts_with("cube.toml: is not TOML: ") && error.contains("line 2"), "{error}");
}

#[test]
fn a_missing_file_says_how_to_get_one() {
    let error = Config::load(Path::new("no/such/cube.toml")).unwrap_err().to_string();
    for part in ["no/such/cube.toml", "matrixkv config default", "matrixkv demo"] {
        assert!(error.contains(part), "{error}");
    }
    assert_matches!(Config::load(Path::new("/")), Err(ConfigError::Unreadable { .. }));
}

#[test]
fn the_default_file_is_the_default_and_passes_its_own_check() {
    let text = default_toml();
    let (config, warnings) = Config::parse(&text, "default").unwrap();
    let default = accepted("dir-data = \"./matrixkv-data\"");
    // It names every key, and by that those of the cluster too.
    assert_eq!(Config { cluster_keys: default.cluster_keys.clone(), ..config }, default);
    assert_eq!(warnings, []);
    for key in KEYS {
        let start = format!("{} =", key.name());
        assert!(text.lines().any(|line| line.trim_start_matches("# ").starts_with(&start)), "{}", key.path);
    }
}

#[test]
fn the_shipped_files_are_the_demo_cluster() {
    for node in 0..4 {
        let (config, warnings) = Config::load(&project(&format!("cfg/node{node}.toml"))).unwrap();
        assert_eq!(warnings, []);
        assert_eq!(config.addr_advertise_raft, format!("node{node}:8081"));
        assert_eq!(config.addr_advertise_client, format!("node{node}:8082"));
        assert_eq!(config.dir_data, Path::new("/data/matrixkv"));
        assert_eq!(config.raft.max_entry_bytes, 200 << 20);
        assert_eq!(config.cluster.max_peer_down_time, seconds(15));
        assert_eq!(config.cluster.max_store_down_time, seconds(10));
        assert_eq!(config.prophet.prophet_node, node < 3);
        assert_eq!(config.join_addresses().is_empty(), node == 0 || node == 3);
        assert_eq!(config.external_addresses().len(), if node == 3 { 3 } else { 0 });
    }
}

/// A key's row in the reference.
fn row(key: &KeyInfo) -> String {
    let section = if key.section().is_empty() { String::new() } else { format!("`[{}]`", key.section()) };
    format!("| {section} | `{}` | `{}` | {} | {}. |", key.name(), key.default, key.kind, key.meaning)
}

#[test]
fn the_reference_lists_every_key_as_the_code_has_it() {
    let text = std::fs::read_to_string(project("tests/snapshots/configuration.md")).unwrap();
    let is_row = |line: &&str| line.starts_with("| `[") || line.starts_with("|  |");
    let written: Vec<&str> = text.lines().filter(is_row).collect();
    let expected: Vec<String> = KEYS.iter().map(row).collect();
    assert_eq!(written, expected, "tests/snapshots/configuration.md should have:\n{}\n", expected.join("\n"));
}

#[test]
fn the_configurations_of_each_release_are_read_and_no_key_is_unknown() {
    let list = |folder: PathBuf| std::fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
    let files: Vec<_> =
        list(project("tests/releases")).flat_map(|release| list(release.join("configurations"))).collect();
    assert!(files.len() >= 8, "{files:?}");
    for path in files {
        let sources = matrixkv::config::ConfigSources { file: Some(path), ..Default::default() };
        sources.load().unwrap_or_else(|error| panic!("{error}"));
    }
}
