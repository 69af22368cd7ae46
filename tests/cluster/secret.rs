//! One secret file secures a cluster, and no client sends a token where TLS would have protected it.

use std::{
    fs,
    io::{Read, Write},
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    process::Command,
    thread,
};

use crate::{
    security::{cert, matrixkv},
    support::{Folder, Node, Plan, next_host, within},
};

/// Runs `matrixkv secret`, and returns the path of the file.
pub fn new_secret(folder: &Folder, name: &str) -> String {
    let path = folder.0.join(name).display().to_string();
    let made = matrixkv(&["secret", &path]);
    assert!(made.status.success(), "{made:?}");
    path
}

/// The PEM section with this label.
pub fn section_of(secret: &str, label: &str) -> String {
    let (text, end) = (fs::read_to_string(secret).unwrap(), format!("-----END {label}-----\n"));
    text[text.find(&format!("-----BEGIN {label}")).unwrap()..text.find(&end).unwrap() + end.len()].into()
}

pub fn token_of(secret: &str) -> String {
    section_of(secret, "MATRIXKV ADMIN TOKEN").lines().nth(1).unwrap().into()
}

/// Whether the command succeeds, and all that it prints.
fn run(arguments: &[&str]) -> (bool, String) {
    let output = matrixkv(arguments);
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

fn ctl(node: &Node, arguments: &[&str]) -> (bool, String) {
    run(&[&["ctl", "--node", &node.plan.address()], arguments].concat())
}

#[track_caller]
fn done(node: &Node, arguments: &[&str]) -> String {
    let (is_done, printed) = ctl(node, arguments);
    assert!(is_done, "{arguments:?}: {printed}");
    printed
}

fn with_secret(mut plan: Plan, secret: &str) -> Plan {
    plan.arguments.push(format!("--secret={secret}").leak());
    plan
}

#[test]
fn secret_is_private_and_never_replaced() {
    let folder = Folder::new();
    let secret = new_secret(&folder, "cluster.secret");
    assert_eq!(fs::metadata(&secret).unwrap().permissions().mode() & 0o777, 0o600);
    let before = fs::read(&secret).unwrap();
    assert!(!run(&["secret", &secret]).0);
    assert_eq!(fs::read(&secret).unwrap(), before);
    assert_ne!(token_of(&secret), token_of(&new_secret(&folder, "other.secret")));

    // The manual advises to keep `ca.key` elsewhere.
    let dir = folder.0.join("certs");
    cert(&dir, &["ca"]);
    fs::remove_file(dir.join("ca.key")).unwrap();
    let (is_done, printed) = run(&["cert", "--dir", dir.to_str().unwrap(), "ca"]);
    assert!(!is_done && printed.contains("ca.crt exists"), "{printed}");
    let (is_done, printed) = run(&["cert", "--dir", dir.to_str().unwrap(), "client", "app", "--secret", &secret]);
    assert!(!is_done && printed.contains("another CA") && !dir.join("app.crt").exists(), "{printed}");
}

#[test]
fn cluster_with_a_secret_serves_an_application_and_shuts_strangers_out() {
    needs_linux!();
    let folder = Folder::new();
    let (secret, other) = (new_secret(&folder, "cluster.secret"), new_secret(&folder, "other.secret"));
    let (first, ca) = (next_host(), folder.0.join("ca.crt").display().to_string());
    let member = with_secret(Plan::member(&folder.0, &first, "", ""), &secret).start();
    let store = with_secret(Plan::store(&folder.0, &next_host(), &[&first]), &secret).start();
    let added =
        done(&store, &["--secret", &secret, "-o", "json", "user", "add", "app", "--write", "app/", "--save-ca", &ca]);
    let token = added.split(r#""token":""#).nth(1).unwrap().split('"').next().unwrap();
    assert_eq!(fs::read_to_string(&ca).unwrap(), section_of(&secret, "CERTIFICATE"));
    done(&store, &["--ca", &ca, "--token", token, "set", "app/k", "v"]);
    assert!(ctl(&member, &["--ca", &ca, "get", "app/k"]).1.contains("token is needed"));
    assert!(
        !ctl(&member, &["--secret", &secret, "--token", token, "set", "other", "v"]).0,
        "--token overrides the file"
    );
    assert!(ctl(&member, &["--secret", &other, "get", "app/k"]).1.contains("unknown authority"));
    with_secret(Plan::store(&folder.0, &next_host(), &[&first]), &other).start().wait_for_log("unknown authority");

    // The token of the file ends at its first rotation, and health checks go on.
    done(&member, &["--secret", &secret, "user", "rotate", "admin", "--keep-old", "0"]);
    assert!(!ctl(&member, &["--secret", &secret, "get", "app/k"]).0);
    done(&member, &["--secret", &secret, "health", "--ready"]);

    // The CA is replaced while the nodes run: they trust the new one, sign with it, and forget the old one.
    let [old_ca, new_ca] = [&secret, &other].map(|file| section_of(file, "CERTIFICATE"));
    let [old, new] = [&secret, &other].map(|file| fs::read_to_string(file).unwrap());
    let nodes = [member, store];
    for (step, text) in [format!("{old}{new_ca}"), format!("{new}{old_ca}"), new].iter().enumerate() {
        fs::write(folder.0.join("next"), text).unwrap();
        fs::rename(folder.0.join("next"), &secret).unwrap();
        for node in &nodes {
            within("the node loads the file", || node.log().matches("use the new certificate").count() > step);
        }
    }
    assert!(ctl(&nodes[1], &["--ca", &ca, "health"]).1.contains("unknown authority"));
    done(&nodes[1], &["--secret", &other, "--token", token, "set", "app/k", "w"]);
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn certificate_is_renewed_when_the_clock_moves_in_either_direction() {
    needs_linux!();
    let folder = Folder::new();
    let secret = new_secret(&folder, "secret");
    let clock = crate::restored_ttls::ShiftedClock::new(&folder.0);
    let mut plan = with_secret(Plan::member(&folder.0, &next_host(), "", ""), &secret);
    plan.launcher = clock.launcher();
    let node = plan.start();
    let health = || ctl(&node, &["--ca", &secret, "health"]);
    within("the node serves", || health().0);
    // This client keeps the true time, so it sees the dates of the node's certificate move.
    clock.set_ahead(400);
    within("the node has a certificate for its time", || health().1.contains("is not valid yet"));
    clock.set_ahead(170);
    within("a clock that is wrong by 170 days cuts no client off", || health().0);
}

#[test]
fn broken_secret_stops_the_node_with_the_cause() {
    let folder = Folder::new();
    let (secret, other) = (new_secret(&folder, "cluster.secret"), new_secret(&folder, "other.secret"));
    let text = fs::read_to_string(&secret).unwrap();
    let [certificate, other_key] = [section_of(&secret, "CERTIFICATE"), section_of(&other, "PRIVATE KEY")];
    let path = folder.0.join("broken").display().to_string();
    let check = || run(&["config", "check", "--data", folder.0.join("data").to_str().unwrap(), "--secret", &path]);
    for (contents, cause) in [
        (String::new(), "no private key"),
        (certificate.clone(), "no private key"),
        (text[..text.len() - 40].into(), "no private key"),
        (other_key.clone(), "no certificate"),
        (format!("{certificate}{other_key}"), "does not fit"),
        (format!("{text}{other_key}"), "several private keys"),
        (text.replace(&token_of(&secret), "weak"), "too short"),
    ] {
        fs::write(&path, contents).unwrap();
        let (is_valid, printed) = check();
        assert!(!is_valid && printed.contains(&path) && printed.contains(cause), "{cause}: {printed}");
    }
    fs::write(&path, format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
    assert!(check().0, "{}", check().1);

    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    let plan = with_secret(Plan::member(&folder.0, &next_host(), "", ""), &path);
    assert!(plan.start_expecting_failure().contains("Docker creates a directory"));
    assert!(!plan.data().exists());
}

#[test]
fn config_check_reads_the_secret_as_the_user_of_the_image() {
    needs_linux!();
    let folder = Folder::new();
    let (secret, program) = (new_secret(&folder, "cluster.secret"), folder.0.join("matrixkv"));
    if std::os::unix::fs::chown(&secret, Some(1234), None).is_err() {
        return crate::skipped::skipped("only root can switch to another user");
    }
    fs::copy(env!("CARGO_BIN_EXE_matrixkv"), &program).unwrap();
    let data = folder.0.join("data");
    let mut check = Command::new("env");
    check
        .arg("MATRIXKV_RUN_AS=10001:10001")
        .arg(&program)
        .args(["config", "check", "--secret", &secret, "--data"])
        .arg(&data);
    let refused = check.current_dir(&folder.0).output().unwrap();
    let printed = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && ["user 10001", "owner 1234", "0600"].iter().all(|it| printed.contains(it)),
        "{printed}"
    );
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o644)).unwrap();
    assert!(check.output().unwrap().status.success());
    assert!(!data.exists());
}

#[test]
fn token_is_not_sent_to_a_port_that_expects_tls() {
    const TOKEN: &str = "the-token";
    const ALERT: &[u8] = &[21, 3, 3, 0, 2, 2, 50];
    const OF_PROXY: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n";
    // rustls sends an alert, nginx answers in plain HTTP, and etcd closes the connection.
    for response in [ALERT, OF_PROXY, b""] {
        for command in ["set", "import"] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let port = thread::spawn(move || {
                let mut received = Vec::new();
                for mut stream in listener.incoming().flatten() {
                    let mut first = [0; 4096];
                    let length = stream.read(&mut first).unwrap();
                    if length == 0 {
                        break;
                    }
                    received.extend(&first[..length]);
                    let _ = stream.write_all(response).and_then(|()| stream.shutdown(std::net::Shutdown::Write));
                    let _ = stream.read_to_end(&mut received);
                }
                String::from_utf8_lossy(&received).into_owned()
            });
            let (is_done, printed) = match command {
                "set" => run(&["ctl", "--node", &address, "--token", TOKEN, "set", "k", "v"]),
                _ => run(&[
                    "ctl",
                    "--node",
                    &address,
                    "etcd",
                    "import",
                    "--from",
                    &address,
                    "--from-user",
                    "root",
                    "--from-password",
                    TOKEN,
                ]),
            };
            drop(std::net::TcpStream::connect(&address).unwrap());
            let received = port.join().unwrap();
            assert!(!is_done && !received.is_empty() && !received.contains(TOKEN), "{command}: {printed}\n{received}");
        }
    }
}

#[test]
fn help_shows_no_token() {
    let mut help = Command::new(env!("CARGO_BIN_EXE_matrixkv"));
    help.args(["ctl", "--help"]).env("MATRIXKV_NODES", "the-token@node0").env("MATRIXKV_TOKEN", "the-token");
    let printed = String::from_utf8(help.output().unwrap().stdout).unwrap();
    assert!(printed.contains("MATRIXKV_NODES") && !printed.contains("the-token"), "{printed}");
}
