//! The token in a secret file belongs to the first administrator, who adds the other users.

use std::fs;

use crate::{
    secret::{new_secret, section_of, token_of},
    support::{Folder, Node, Plan, ctl, done, next_host, single, within},
    users::add,
};

fn start(mut plan: Plan, secret: &str) -> Node {
    plan.arguments = vec![format!("--secret={secret}").leak()];
    plan.start()
}

#[test]
fn a_node_with_a_token_serves_nobody_until_the_first_administrator_exists() {
    needs_linux!();
    let folder = Folder::new();
    let (secret, no_token) = (new_secret(&folder, "secret"), folder.0.join("no-token").display().to_string());
    fs::write(&no_token, section_of(&secret, "CERTIFICATE") + &section_of(&secret, "PRIVATE KEY")).unwrap();
    let member = start(Plan::member(&folder.0, &next_host(), "", ""), &no_token);
    // Not even a client certificate lets a request in without a token.
    let plan = Plan::store(&folder.0, &next_host(), &[&member.plan.host]);
    let config = format!("{}\n[security]\nclient-cert-auth = true", plan.config);
    let mut store = start(Plan { config, ..plan }, &secret);
    store.wait_for_log("registered cluster");
    for credential in [&secret, &no_token] {
        let (code, _, error) = ctl(&store, &["--secret", credential, "user", "list"]);
        assert!(code == 1 && error.contains("starting") && error.contains("first administrator"), "{error}");
    }
    assert_ne!(ctl(&store, &["--secret", &secret, "health", "--ready"]).0, 0);

    let _member = start(member.stop(), &secret);
    within("the token is valid", || ctl(&store, &["--secret", &secret, "set", "k", "v"]).0 == 0);
    assert!(ctl(&store, &["--secret", &no_token, "get", "k"]).2.contains("401"));
}

#[test]
fn an_administrator_who_has_lost_all_tokens_gets_back_in_with_the_secret() {
    let folder = Folder::new();
    let secret = new_secret(&folder, "secret");
    let node = start(Plan::member(&folder.0, &next_host(), "", ""), &secret);
    within("it is ready", || ctl(&node, &["--secret", &secret, "health", "--ready"]).0 == 0);
    done(&node, &["--secret", &secret, "user", "rotate", "admin", "--keep-old", "0"]);
    let plan = node.stop();
    let config = format!("{}\n[security]\ntoken-auth = false\nclient-cert-auth = true", plan.config);
    let node = start(Plan { config, ..plan }, &secret);
    within("it is ready", || ctl(&node, &["--secret", &secret, "health", "--ready"]).0 == 0);
    done(&node, &["--secret", &secret, "user", "add", "root", "--role", "admin"]);
    assert_ne!(ctl(&node, &["--ca", &secret, "user", "list"]).0, 0, "a client without a certificate is admitted");
}

#[test]
fn a_restore_keeps_the_first_administrator_and_brings_the_other_users() {
    needs_linux!();
    let folder = Folder::new();
    let old = single(&folder, "");
    assert!(old.writes("app/k", "v"));
    let old_admin = add(None, &old, &["admin", "--role", "admin"]);
    let app = add(Some(&old_admin), &old, &["app", "--read", "app/"]);
    let backup = folder.0.join("backup").display().to_string();
    done(&old, &["--token", &old_admin, "backup", &backup]);

    let secret = new_secret(&folder, "secret");
    let new = start(Plan::member(&folder.0, &next_host(), "", ""), &secret);
    within("it is ready", || ctl(&new, &["--secret", &secret, "health", "--ready"]).0 == 0);
    let (code, out, error) = ctl(&new, &["--secret", &secret, "restore", &backup]);
    assert!(code == 0 && format!("{out}{error}").contains("keeps its own user admin"), "{out}{error}");
    for (token, code) in [(token_of(&secret), 0), (app, 0), (old_admin, 1)] {
        assert_eq!(ctl(&new, &["--secret", &secret, "--token", &token, "get", "app/k"]).0, code);
    }
}

#[test]
fn user_add_waits_for_a_new_cluster_and_adds_nobody_if_it_cannot_save_the_ca() {
    needs_linux!();
    let folder = Folder::new();
    let (secret, ca) = (new_secret(&folder, "secret"), folder.0.join("ca.crt").display().to_string());
    let plan = Plan::member(&folder.0, &next_host(), "", "");
    let address = plan.address();
    let node = std::thread::scope(|scope| {
        let arguments = ["ctl", "--node", &address, "--secret", &secret, "user", "add", "app", "--save-ca", &ca];
        let adding = scope.spawn(move || crate::security::matrixkv(&arguments));
        // The file is written before the first attempt to connect.
        within("the CA is saved", || fs::exists(&ca).unwrap());
        let node = start(plan, &secret);
        let added = adding.join().unwrap();
        assert!(added.status.success(), "{added:?}");
        node
    });
    assert_eq!(fs::read_to_string(&ca).unwrap(), section_of(&secret, "CERTIFICATE"));

    let (before, unwritable) = (fs::read(&secret).unwrap(), folder.0.join("missing/ca.crt").display().to_string());
    for (file, why) in [(&unwritable, "No such file"), (&secret, "private key")] {
        let (code, _, error) = ctl(&node, &["--secret", &secret, "user", "add", "other", "--save-ca", file]);
        assert!(code == 1 && error.contains(why), "{error}");
    }
    assert!(!done(&node, &["--secret", &secret, "user", "list"]).contains("other"));
    assert_eq!(fs::read(&secret).unwrap(), before);

    let open = single(&folder, "");
    let (code, _, error) = ctl(&open, &["user", "add", "root", "--role", "admin", "--save-ca", &ca]);
    assert!(code == 1 && error.contains("needs --secret or --ca") && open.writes("k", "v"), "{error}");
}
