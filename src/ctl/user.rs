//! `ctl user`: manages users and their tokens. Tokens are generated locally, and the cluster only receives their
//! hashes.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, bail};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use clap::{Args, Subcommand, ValueEnum};
use matrixkv_base::text::{expand_home, printable};
use matrixkv_client::{
    api::{
        keyspaces::{Keyspace, Keyspaces},
        users::{Change, Rights, Role, User, UserChanged, Users, is_shared_keyspace},
    },
    http::{Answer, RequestError},
    token_hash_hex,
};
use matrixkv_env::{Platform, real::TlsFiles, within};
use ring::rand::{SecureRandom, SystemRandom};
use serde::de::IgnoredAny;
use serde_json::json;

use super::{
    CommandStatus, decode,
    operate::report_error,
    print_if_successful, print_response, send_request, show, usage_error,
    waiting::{ProgressReporter, fetch_json, tls_handshake_error},
};
use crate::{out, values};

/// The number of random bytes in a token.
const TOKEN_BYTES: usize = 32;
/// How long `user add` waits for a new cluster to form.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
const BOOTSTRAP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The subcommands of `ctl user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user, and print its token. An existing user gets a new token and only these rights, and its old tokens end
    /// at once. The first user must be an administrator
    Add {
        /// The name of the user
        name: String,
        /// Allow reading the keys that begin with PREFIX, or all keys with ""; can be repeated
        #[arg(long, value_name = "PREFIX")]
        read: Vec<String>,
        /// Allow reading and writing the keys that begin with PREFIX; can be repeated
        #[arg(long, value_name = "PREFIX")]
        write: Vec<String>,
        /// The role of the user
        #[arg(long, value_enum, default_value_t)]
        role: RoleArg,
        /// For etcd's API, use the keyspace NAME from `ctl etcd list` instead of giving the user its own keyspace.
        /// --read and --write then apply to the keys of that keyspace too
        #[arg(long, value_name = "NAME")]
        keyspace: Option<String>,
        /// Allow `ctl backup`. The user can then read all keys and the state of the cluster, and still changes nothing
        #[arg(long)]
        backup: bool,
        /// Also write the CA certificates of --secret or --ca to FILE, for the clients of this user
        #[arg(long, value_name = "FILE")]
        save_ca: Option<PathBuf>,
    },
    /// Give a user a new token, and print it. The user keeps its rights, and its old token stays valid for the time
    /// given by --keep-old
    Rotate {
        /// The name of the user
        name: String,
        /// How long the user's earlier tokens stay valid, at most; 0 revokes them at once
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = values::parse_duration)]
        keep_old: Duration,
    },
    /// Give a user more rights. It keeps its token
    Grant(RightsArgs),
    /// Take rights from a user. Write them as `user list` shows them. The user keeps its token
    Revoke(RightsArgs),
    /// Show all users
    List,
    /// Remove a user, with all its tokens. The last user cannot be removed
    Remove {
        /// The user's name.
        name: String,
    },
}

impl UserCommand {
    /// Writes the CA certificates for `--save-ca`. This runs before the user is added, so that a failure here does not
    /// cost the new token, which is shown only once.
    pub(super) fn save_ca(&self, tls: Option<&TlsFiles>) -> Result<()> {
        let UserCommand::Add { save_ca: Some(path), .. } = self else { return Ok(()) };
        let certificates = tls.context("--save-ca needs --secret or --ca")?.ca_pem()?;
        let path = expand_home(path);
        // Never overwrite a private key: the user may have given the path of the `--secret` file by mistake.
        if path.is_file() && fs::read_to_string(&path).is_ok_and(|text| text.contains("PRIVATE KEY")) {
            bail!("--save-ca: {} has a private key, and is not replaced", path.display());
        }
        fs::write(&path, certificates).with_context(|| format!("--save-ca: {}", path.display()))
    }
}

/// Waits until a newly started cluster can accept a user, or until an error shows that waiting cannot help. The
/// subsequent command reports any remaining problem.
pub(super) async fn wait_for_cluster(env: &Platform, nodes: &[String]) {
    let mut progress = ProgressReporter::new(env.now());
    let formed = async {
        loop {
            let readiness = match fetch_json::<Users>(env, nodes, "/users").await {
                Ok(_) => fetch_json::<IgnoredAny>(env, nodes, "/ready").await,
                Err(error) => Err(error),
            };
            match readiness {
                Err(error) if !error.is_denied && tls_handshake_error(env, nodes).await.is_none() => {
                    progress.report(env.now(), &error.message);
                }
                _ => return,
            }
            env.sleep(BOOTSTRAP_POLL_INTERVAL).await;
        }
    };
    within(env, BOOTSTRAP_TIMEOUT, formed).await;
}

/// The options of `grant` and `revoke`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("rights").required(true).multiple(true))]
pub struct RightsArgs {
    /// The name of the user
    name: String,
    /// Reading the keys that begin with PREFIX; can be repeated
    #[arg(long, value_name = "PREFIX", group = "rights")]
    read: Vec<String>,
    /// Reading and writing the keys that begin with PREFIX; can be repeated
    #[arg(long, value_name = "PREFIX", group = "rights")]
    write: Vec<String>,
    /// The role to grant or revoke. A user whose role is revoked gets the role `client`
    #[arg(long, value_enum, group = "rights")]
    role: Option<RoleArg>,
    /// The right to run `ctl backup`
    #[arg(long, group = "rights")]
    backup: bool,
}

impl RightsArgs {
    fn rights(&self) -> Rights {
        Rights {
            role: self.role.map(Role::from),
            read: self.read.clone(),
            write: self.write.clone(),
            backup: self.backup,
        }
    }
}

/// What a user may do in addition to its rights on key prefixes.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum RoleArg {
    /// Use only the keys and permissions that the other options grant
    #[default]
    Client,
    /// See the state of the cluster, but no values
    Viewer,
    /// Access all keys, and run all commands
    Admin,
}

impl From<RoleArg> for Role {
    fn from(role: RoleArg) -> Role {
        match role {
            RoleArg::Client => Role::Client,
            RoleArg::Viewer => Role::Viewer,
            RoleArg::Admin => Role::Admin,
        }
    }
}

pub(super) async fn run(env: &Platform, nodes: &[String], command: UserCommand) -> CommandStatus {
    match command {
        UserCommand::List => print_response(send_request(env, nodes, "GET", "/users", &[]).await, show::render_users),
        UserCommand::Remove { name } => {
            let done = format!("{name} is removed");
            print_if_successful(send_user_change(env, nodes, Change::Remove { name }).await, done)
        }
        // Reject the name that `ctl restore` uses for its temporary administrator. Prophet skips its safety checks for
        // a first user of that name, and the next restore would remove the user.
        UserCommand::Add { name, .. } if name == matrixkv_base::types::User::RESTORE_ADMIN => {
            usage_error(&format!("the name {name} is reserved for `ctl restore`; choose another one"))
        }
        UserCommand::Add { name, read, write, role, keyspace, backup, save_ca: _ } => {
            let prefixes_apply = is_shared_keyspace(&name, keyspace.as_deref());
            let role = role.into();
            let user = User { name, role, read, write, keyspace, prefixes_apply, backup, old_tokens_end: None };
            add(env, nodes, user).await
        }
        UserCommand::Rotate { name, keep_old } => {
            let rotate = |token_hash| Change::Rotate {
                name: name.clone(),
                token_hash,
                keep_old: format!("{}ms", keep_old.as_millis()),
            };
            issue_token(env, nodes, &name, rotate).await
        }
        UserCommand::Grant(args) => {
            let response =
                send_user_change(env, nodes, Change::Grant { name: args.name.clone(), rights: args.rights() }).await;
            print_rights(response, find_user(env, nodes, &args.name).await)
        }
        UserCommand::Revoke(args) => {
            let response =
                send_user_change(env, nodes, Change::Revoke { name: args.name.clone(), rights: args.rights() }).await;
            let user = find_user(env, nodes, &args.name).await;
            if let (Ok(Answer { status: 200, .. }), Some(user)) = (&response, &user) {
                for (right, _) in describe_rights_held(&args.rights(), user).into_iter().filter(|(_, is_held)| *is_held)
                {
                    eprintln!("matrixkv: warning: the other rights of {} still include {right}", user.name);
                }
            }
            print_rights(response, user)
        }
    }
}

async fn add(env: &Platform, nodes: &[String], user: User) -> CommandStatus {
    let User { name, role, read, write, keyspace, backup, .. } = user.clone();
    let is_lone_reader = keyspace.is_none() && write.is_empty() && !read.is_empty() && role != Role::Admin;
    if is_lone_reader || keyspace.is_some() {
        warn_of_empty_keyspace(env, nodes, &name, keyspace.as_deref()).await;
    }
    let before = find_user(env, nodes, &name).await;
    // Send `prefixes_apply: true`, which limits the user's etcd access to its prefixes, although current nodes assume
    // it by default. A node of an older build then rejects the request because of the unknown field, instead of giving
    // the user the whole etcd keyspace.
    let prefixes_apply = user.prefixes_apply.then_some(true);
    let put = |token_hash| Change::Put { name, token_hash, role, read, write, keyspace, prefixes_apply, backup };
    let exit_status = issue_token(env, nodes, &user.name, put).await;
    if let Some(User { name, role, read, write, keyspace, prefixes_apply, backup, .. }) =
        before.filter(|_| exit_status != CommandStatus::Failed)
    {
        if user.prefixes_apply && !prefixes_apply && keyspace == user.keyspace {
            eprintln!("matrixkv: warning: {name} had its whole keyspace, and now has only the keys with its prefixes");
        }
        let had = Rights { role: Some(role), read, write, backup };
        for (right, _) in describe_rights_held(&had, &user).into_iter().filter(|(_, is_held)| !is_held) {
            eprintln!(
                "matrixkv: warning: {name} loses {right}; `user rotate` would keep it, and `user grant` gives it back"
            );
        }
    }
    exit_status
}

/// Formats each of `rights` as its command-line option, paired with whether the rights of `user` imply it.
fn describe_rights_held(rights: &Rights, user: &User) -> Vec<(String, bool)> {
    let is_admin = user.role == Role::Admin;
    let covers = |prefixes: &[String], prefix: &str| prefixes.iter().any(|outer| prefix.starts_with(outer));
    let may_write = |prefix: &str| is_admin || covers(&user.write, prefix);
    let may_read = |prefix: &str| may_write(prefix) || user.backup || covers(&user.read, prefix);
    let mut held = Vec::new();
    match rights.role {
        Some(Role::Admin) => held.push(("--role admin".into(), is_admin)),
        Some(Role::Viewer) => held.push(("--role viewer".into(), user.role != Role::Client || user.backup)),
        Some(Role::Client) | None => {}
    }
    held.extend(rights.read.iter().map(|prefix| (format!("--read {prefix:?}"), may_read(prefix))));
    held.extend(rights.write.iter().map(|prefix| (format!("--write {prefix:?}"), may_write(prefix))));
    if rights.backup {
        held.push(("--backup".into(), is_admin || user.backup));
    }
    held
}

/// Returns the user `name`, or `None` if it does not exist or the users cannot be listed.
async fn find_user(env: &Platform, nodes: &[String], name: &str) -> Option<User> {
    let Users { users, .. } = fetch_json(env, nodes, "/users").await.ok()?;
    users.into_iter().find(|user| user.name == name)
}

/// Sends a change to `POST /users`, and warns about nodes that have not received it yet.
async fn send_user_change(env: &Platform, nodes: &[String], change: Change) -> Result<Answer, RequestError> {
    let response = send_request(env, nodes, "POST", "/users", show::json(change).as_bytes()).await;
    if let Ok(Answer { status: 200, body, .. }) = &response
        && let Ok(UserChanged { nodes, .. }) = decode(body)
    {
        let late: Vec<_> = nodes.iter().filter(|node| !node.knows).map(|node| printable(&node.name)).collect();
        if !late.is_empty() {
            let late = late.join(", ");
            eprintln!("matrixkv: warning: these nodes keep the old users until they reach Prophet again: {late}");
        }
    }
    response
}

/// Generates a token for the user `name`, and sends the `change` that is built from its hash. Prints the token unless
/// the change certainly failed.
async fn issue_token(
    env: &Platform,
    nodes: &[String],
    name: &str,
    change: impl FnOnce(String) -> Change,
) -> CommandStatus {
    let Some(token) = new_token() else { return report_error("the system's random number generator failed") };
    let response = send_user_change(env, nodes, change(token_hash_hex(token.as_bytes()))).await;
    if out::is_json_output() && matches!(response, Ok(Answer { status: 200, .. })) {
        out::print(json!({ "name": name, "token": token }));
        return CommandStatus::Done;
    }
    let exit_status =
        print_if_successful(response, vec![format!("The token of {name}, which is shown this once:"), token.clone()]);
    if exit_status == CommandStatus::OutcomeUnknown {
        eprintln!("matrixkv: if the command has taken effect for {name}, its token is {token}");
    }
    exit_status
}

/// Prints the result of a grant or revocation, with the current rights of `user` if they are known.
fn print_rights(response: Result<Answer, RequestError>, user: Option<User>) -> CommandStatus {
    match user {
        Some(user) => {
            print_if_successful(response, show::render_users(Users { users: vec![user], error: String::new() }))
        }
        None => print_if_successful(response, "the rights are changed".to_owned()),
    }
}

/// Warns if the user `name` would see an empty keyspace through the etcd API, in a cluster where that API is in use.
async fn warn_of_empty_keyspace(env: &Platform, nodes: &[String], name: &str, shared: Option<&str>) {
    let Ok(response) = send_request(env, nodes, "GET", "/keyspaces", &[]).await else { return };
    let Ok(Keyspaces { mut keyspaces, .. }) = serde_json::from_slice(&response.body) else { return };
    keyspaces.retain(|keyspace| keyspace.revision > 1);
    if keyspaces.is_empty() || keyspaces.iter().any(|keyspace| keyspace.name == shared.unwrap_or(name)) {
        return;
    }
    let names = Vec::from_iter(keyspaces.iter().map(|keyspace| printable(&keyspace.name))).join(", ");
    match shared {
        Some(shared) if shared == name => {}
        // The user name given with `--keyspace` matches no keyspace in use. It may still be correct, because that user
        // may own the default keyspace, which is listed as `default` and not under the user's name.
        Some(shared) if keyspaces.iter().any(|keyspace| keyspace.name == Keyspace::DEFAULT) => eprintln!(
            "matrixkv: warning: unless {shared:?} has got the keyspace default, it names none of those in use: {names}"
        ),
        Some(shared) => eprintln!("matrixkv: warning: no keyspace in use is called {shared:?}; these are: {names}"),
        None => eprintln!(
            "matrixkv: warning: as a client of etcd, this user has an empty keyspace that nobody can write. --keyspace \
             lets it read one of these: {names}"
        ),
    }
}

pub(super) fn new_token() -> Option<String> {
    let mut bytes = [0; TOKEN_BYTES];
    SystemRandom::new().fill(&mut bytes).ok()?;
    Some(BASE64_URL_SAFE_NO_PAD.encode(bytes))
}
