//! A configuration from flags and variables, with or without a file.

#![allow(clippy::disallowed_methods, reason = "a test writes a file")]

use std::assert_matches;

use matrixkv::config::{Config, ConfigSources, KEYS, LoadedConfig};

/// `NAME=VALUE` is a variable, and `--host=VALUE` that flag.
fn sources(given: &[&str]) -> ConfigSources {
    let mut sources = ConfigSources::default();
    for (name, value) in given.iter().map(|pair| pair.split_once('=').unwrap()) {
        match name {
            "--host" => sources.command_line_flags.push(("--host", "host", value.into())),
            _ => _ = sources.variables.insert(format!("MATRIXKV_{name}"), value.into()),
        }
    }
    sources
}

fn loaded(given: &[&str]) -> LoadedConfig {
    sources(given).load().unwrap_or_else(|error| panic!("{given:?}: {error}"))
}

fn source_of(loaded: &LoadedConfig, key: &str) -> Option<String> {
    loaded.values.iter().find(|value| value.key == key).unwrap().source.clone()
}

#[test]
fn a_listed_host_is_a_member_and_any_other_a_store() {
    let LoadedConfig { config, warnings, .. } = loaded(&["HOST=B", "PEERS=c, a,b.,", "DATA=/d\r"]);
    assert_eq!(warnings, []);
    assert_eq!((config.peers.concat(), config.dir_data.to_str()), ("abc".into(), Some("/d")));
    assert_eq!((config.http_address.as_deref(), config.redis_addr.as_deref()), (Some("b:8080"), Some("b:6379")));
    assert_eq!([&config.addr_raft, &config.addr_advertise_client, &config.prophet.name], ["b:8081", "b:8082", "b"]);
    assert!(config.prophet.prophet_node);
    assert_eq!(config.join_addresses(), ["a:8085", "c:8085"]);

    let store = loaded(&["HOST=::1", "PEERS=a,b,c"]).config;
    assert!(!store.prophet.prophet_node && store.addr_raft == "[::1]:8081");
    assert_eq!(store.external_addresses(), ["a:8084", "b:8084", "c:8084"]);
}

#[test]
fn the_image_serves_on_all_interfaces_and_uses_its_volume() {
    let alone = loaded(&["IN_IMAGE=true"]).config;
    assert_eq!((alone.http_address.as_deref(), &*alone.addr_raft), (Some("[::]:8080"), "127.0.0.1:8081"));
    assert!(alone.prophet.prophet_node && alone.dir_data.ends_with("/data/matrixkv"));
    let member = loaded(&["IN_IMAGE=true", "HOST=a", "PEERS=a,b", "ADDR_CLIENT=0.0.0.0:9"]).config;
    assert_eq!([&member.addr_raft, &member.addr_advertise_raft], ["[::]:8081", "a:8081"]);
    assert_eq!(member.addr_advertise_client, "a:9");
    assert!(!loaded(&["IN_IMAGE=true", "PEERS=a,b"]).config.prophet.is_name_chosen);
}

#[test]
fn only_a_single_node_without_a_file_founds_at_once() {
    let wait = |given: &[&str]| loaded(&[&["DATA=/d"], given].concat()).config.prophet.founding_wait.as_secs();
    for alone in [&[][..], &["IN_IMAGE=true"], &["ETCD_ADDR=127.0.0.1:2379"], &["HOST=127.0.0.1"]] {
        assert_eq!(wait(alone), 0, "{alone:?}");
    }
    for other in [
        &["HOST=a"][..],
        &["HOST=127.0.0.2"],
        &["HOST=127.0.0.1", "PEERS=127.0.0.1"],
        &["BIND=0.0.0.0"],
        &["ADDR_RAFT=127.0.0.1:9"],
        &["PROPHET_PROPHET_NODE=true"],
        &["PROPHET_EMBED_ETCD_INITIAL_CLUSTER_STATE=existing"],
        &["PROPHET_FOUNDING_WAIT=3s"],
    ] {
        assert_eq!(wait(other), 3, "{other:?}");
    }
    let file = std::env::temp_dir().join(format!("matrixkv-single-{}.toml", std::process::id()));
    std::fs::write(&file, "capacity = '1GB'").unwrap();
    let with_file = ConfigSources { file: Some(file.clone()), ..sources(&["DATA=/d"]) }.load().unwrap();
    std::fs::remove_file(file).unwrap();
    assert_eq!(with_file.config.prophet.founding_wait.as_secs(), 3);
}

#[test]
fn a_flag_overrides_a_variable_and_that_the_file() {
    let file = std::env::temp_dir().join(format!("matrixkv-sources-{}.toml", std::process::id()));
    std::fs::write(&file, "host = 'file'\ncapacity = '1GB'\nraft.heartbeat-ticks = 3\n").unwrap();
    let load = |given| ConfigSources { file: Some(file.clone()), ..sources(given) }.load().unwrap();
    let all = load(&["HOST=variable", "--host=flag", "CAPACITY=2GB"]);
    let Config { host, capacity, raft, .. } = &all.config;
    assert_eq!((host.as_deref(), *capacity, raft.heartbeat_ticks), (Some("flag"), Some(2 << 30), 3));
    let found = ["host", "capacity", "raft.heartbeat-ticks", "addr-raft", "labels"].map(|key| source_of(&all, key));
    let expected = [Some("--host"), Some("MATRIXKV_CAPACITY"), file.to_str(), Some("follows from host"), None];
    assert_eq!(found, expected.map(|source| source.map(String::from)));
    assert_eq!(load(&[]).config, Config::load(&file).unwrap().0);
    std::fs::remove_file(file).unwrap();
}

#[test]
fn each_key_has_a_variable_of_its_own() {
    for key in KEYS {
        let mut given = sources(&["HOST=a"]);
        given.variables.insert(key.variable(), "[\"\u{0}\"".into());
        let error = given.load().unwrap_err().to_string();
        assert!(error.starts_with(&format!("{}: {} = ", key.variable(), key.path)), "{error}");
    }
    let lists = ["LABELS=zone=a, rack=1", "PROPHET_REPLICATION_LOCATION_LABELS=[\"zone\"]", "SECURITY_INSECURE=True"];
    let config = loaded(&[&["HOST=1", "RAFT_HEARTBEAT_TICKS='3'"], &lists[..]].concat()).config;
    assert_eq!(config.labels, [("zone".into(), "a".into()), ("rack".into(), "1".into())]);
    assert!(config.security.insecure && config.cluster.location_labels == ["zone"] && config.raft.heartbeat_ticks == 3);
}

#[test]
fn a_mistake_is_named_with_its_variable() {
    for (given, part) in [
        (&["PEERS="][..], "MATRIXKV_PEERS: peers = \"\": expected hosts"),
        (&["PEERS=a:8080,b:8080"], "without a scheme or a port"),
        (&["PEERS=a b"], "with commas"),
        (&["PEERS=a,A"], "each host once"),
        (&["HOST=0.0.0.0"], "MATRIXKV_HOST: host = \"0.0.0.0\": expected a host that others can dial"),
        (&["HOST=a", "REDIS_ADVERTISE_ADDR=[::]:1"], "an address that others can dial"),
        (&["HOST=c", "PEERS=a,b", "PROPHET_PROPHET_NODE=true"], "peers does not name this host"),
        (&["DATA=a", "DIR_DATA=b"], "set only one"),
        (&["HOST=a", "SECURITY_CA_FILE=a"], "unknown variable; did you mean MATRIXKV_SECURITY_CA_PATH?"),
        (&["HOST=a", "SECRUITY_KEY_PATH=a"], "did you mean MATRIXKV_SECURITY_KEY_PATH?"),
        (&["HOST=a", "CERT_PATH=a"], "did you mean MATRIXKV_SECURITY_CERT_PATH?"),
        (&["HOST=a", "SECRET_FILE=a"], "unknown variable; did you mean MATRIXKV_SEC"),
        (&["HOST=a", "SECRET="], "a file's path"),
        (&["LIMITS_MEMORY_MAX=1GB"], "there is no such file"),
    ] {
        let error = sources(given).load().unwrap_err().to_string();
        assert!(error.contains(part), "{given:?}: {error}");
    }
    for (given, part) in [
        ("MEMORY_MAX=1GB", "did you mean MATRIXKV_LIMITS_MEMORY_MAX?"),
        ("PATH=/opt/matrixkv", "unknown variable, ignored"),
        ("PEER=a", "did you mean MATRIXKV_PEERS?"),
        ("PEERS=a.example,b.example", "did you mean \"a.example\"?"),
        ("LABELS=zone=", "has no value"),
    ] {
        let warnings = loaded(&["HOST=a", given]).warnings;
        assert_matches!(&warnings[..], [only] if only.to_string().contains(part), "{given}: {warnings:?}");
    }
}

#[test]
fn the_variables_of_a_kubernetes_service_change_nothing() {
    let links = [
        "HOST=a",
        "SERVICE_HOST=10.0.0.1",
        "SERVICE_PORT=8080",
        "SERVICE_PORT_HTTP=8080",
        "PORT=tcp://10.0.0.1:8080",
        "PORT_6379_TCP_ADDR=10.0.0.1",
        "PEERS_PORT=tcp://10.0.0.2:8080",
        "REDIS_SERVICE_HOST=10.0.0.3",
    ];
    let LoadedConfig { config, warnings, .. } = loaded(&links);
    assert_eq!((config, warnings), (loaded(&links[..1]).config, Vec::new()));
}

#[test]
fn a_variable_in_a_file_is_named() {
    let parse = |line: &str| Config::parse(&format!("{line}\nprophet.prophet-node = true"), "cube.toml");
    let error = parse("addr-raft = '${HOSTNAME}:8081'").unwrap_err().to_string();
    assert!(error.contains("expands no variables") && error.contains("MATRIXKV_ADDR_RAFT"), "{error}");
    assert!(parse("prophet.name = '${HOSTNAME}'").unwrap().1[0].is_likely_mistake());
}
