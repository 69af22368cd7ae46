//! `ctl user`: users and their tokens. A token is made here, and the cluster gets its hash alone.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use clap::{Subcommand, ValueEnum};
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::json;

use super::{End, ask, print_answer, print_done, show};
use crate::{
    api::{
        keyspaces::{Keyspace, Keyspaces},
        users::{Change, Role},
    },
    cli::out,
    env::Env,
    front::hash_digits,
    text::printable,
};

/// Bytes of a token.
const TOKEN_BYTES: usize = 32;

/// The commands about users.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user or replace its token, and print the token. The first user must be an administrator
    Add {
        /// Its name.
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
        /// For etcd's API, share the keyspace NAME of `ctl etcd list` instead of having a separate one. Any --write
        /// allows writing the whole keyspace
        #[arg(long, value_name = "NAME")]
        keyspace: Option<String>,
    },
    /// Show all users
    List,
    /// Remove a user
    Remove {
        /// Its name.
        name: String,
    },
}

/// A role.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
pub enum RoleArg {
    /// Nothing else
    #[default]
    Client,
    /// See the state of the cluster, but no values
    Viewer,
    /// Everything, with all keys
    Admin,
}

pub(super) async fn run<E: Env>(env: &E, nodes: &[String], command: UserCommand) -> End {
    match command {
        UserCommand::List => print_answer(ask(env, nodes, "GET", "/users", &[]).await, show::users),
        UserCommand::Remove { name } => {
            let done = format!("{name} is removed");
            print_done(ask(env, nodes, "POST", "/users", show::json(Change::Remove { name }).as_bytes()).await, done)
        }
        UserCommand::Add { name, read, write, role, keyspace } => {
            let Some(token) = new_token() else {
                eprintln!("matrixkv: the system gives no random numbers");
                return End::NotDone;
            };
            let role = match role {
                RoleArg::Client => Role::Client,
                RoleArg::Viewer => Role::Viewer,
                RoleArg::Admin => Role::Admin,
            };
            let is_lone_reader = keyspace.is_none() && write.is_empty() && !read.is_empty() && role != Role::Admin;
            if is_lone_reader || keyspace.is_some() {
                warn_of_empty_keyspace(env, nodes, &name, keyspace.as_deref()).await;
            }
            let token_hash = hash_digits(token.as_bytes());
            let put = Change::Put { name: name.clone(), token_hash, role, read, write, keyspace };
            let answer = ask(env, nodes, "POST", "/users", show::json(put).as_bytes()).await;
            let status = answer.as_ref().ok().map(|answer| answer.status);
            if status == Some(200) && out::is_json() {
                out::print(json!({ "name": name, "token": token }));
                return End::Done;
            }
            let end =
                print_done(answer, vec![format!("The token of {name}, which is shown this once:"), token.clone()]);
            if end == End::Unknown {
                eprintln!("matrixkv: if `ctl user list` shows {name}, its token is {token}");
            }
            end
        }
    }
}

/// Warns if the user `name` would find no keys as a client of etcd, in a cluster that has such clients.
async fn warn_of_empty_keyspace<E: Env>(env: &E, nodes: &[String], name: &str, shared: Option<&str>) {
    let Ok(answer) = ask(env, nodes, "GET", "/keyspaces", &[]).await else { return };
    let Ok(Keyspaces { mut keyspaces, .. }) = serde_json::from_slice(&answer.body) else { return };
    keyspaces.retain(|keyspace| keyspace.revision > 1);
    if keyspaces.is_empty() || keyspaces.iter().any(|keyspace| keyspace.name == shared.unwrap_or(name)) {
        return;
    }
    let names = Vec::from_iter(keyspaces.iter().map(|keyspace| printable(&keyspace.name))).join(", ");
    match shared {
        Some(shared) if shared == name => {}
        // Its user may have inherited the default one.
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
