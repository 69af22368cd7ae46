//! `ctl etcd`: lists, imports, assigns and deletes the keyspaces of the etcd API.

mod import;
mod source;

use std::time::Duration;

use clap::Subcommand;
use matrixkv_backup::{Keyspace, Keyspaces};
use matrixkv_base::text::printable;
use matrixkv_client::{
    Failure,
    api::{
        self,
        users::{User, Users},
    },
    tool::ToolClient,
};
use matrixkv_env::Platform;
use serde_json::{Value, json};

use self::source::SourceArgs;
use super::{CommandStatus, show, usage_error};
use crate::out::{self, print_line};

/// How long a request to the cluster is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The subcommands that manage the keyspaces of the etcd API.
#[derive(Debug, Subcommand)]
pub enum EtcdCommand {
    /// Show the keyspaces with their revisions, sizes, leases, watchers and sequencers (the nodes that order their
    /// writes). A cluster without users has the keyspace "default"
    List,
    /// Copy the keys and leases of an etcd into an unused keyspace, with their revisions. Stop its clients first: the
    /// import fails if they write meanwhile
    Import {
        /// How to connect to the etcd cluster to import from.
        #[command(flatten)]
        source: SourceArgs,
        /// Import into this user's keyspace, instead of the keyspace "default"
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
    /// Give USER the keyspace "default", which was used before the cluster had users. This cannot be undone
    Give {
        /// The name of the user.
        user: String,
    },
    /// Remove all keys, leases and revisions of KEYSPACE. Without --yes it only shows what would be lost
    Delete {
        /// The name of the keyspace, as `etcd list` shows it
        keyspace: String,
        /// Make the change, instead of only showing what would be lost
        #[arg(long)]
        yes: bool,
    },
}

pub(super) async fn run(env: &Platform, nodes: &[String], command: EtcdCommand) -> CommandStatus {
    let tool = ToolClient::for_restore(env, nodes, RETRY_TIMEOUT);
    if let Err(error) = tool.check_reachable().await {
        return super::report_no_response(&error);
    }
    let running = async {
        let keyspaces = Keyspaces::of(&tool);
        match command {
            EtcdCommand::List => list(&tool, &keyspaces).await,
            EtcdCommand::Import { source, user } => {
                let source = match source.into_endpoint() {
                    Ok(source) => source,
                    Err(error) => return Ok(usage_error(&error)),
                };
                let name = match user {
                    Some(name) => match find_user(&tool, &name).await? {
                        Some(user) => keyspace_of(&keyspaces, user.keyspace.unwrap_or(name)).await?,
                        None => return Ok(CommandStatus::NotFound),
                    },
                    None => String::new(),
                };
                import::import(&keyspaces, &name, source).await.map(|()| CommandStatus::Done)
            }
            EtcdCommand::Give { user } => {
                let Some(User { keyspace, .. }) = find_user(&tool, &user).await? else {
                    return Ok(CommandStatus::NotFound);
                };
                if let Some(shared) = keyspace.filter(|shared| *shared != user) {
                    return Err(Failure::Invalid(format!("{user} has the keyspace {shared}, and a user has only one")));
                }
                keyspaces.give(&user).await?;
                print_line!("the keyspace {} belongs to {user}", Keyspace::title_of(""));
                Ok(CommandStatus::Done)
            }
            EtcdCommand::Delete { keyspace, yes } => delete_keyspace(&keyspaces, &keyspace, yes).await,
        }
    };
    running.await.unwrap_or_else(|failure| {
        eprintln!("matrixkv: {}", printable(&failure.to_string()));
        if matches!(failure, Failure::Unknown(_)) { CommandStatus::OutcomeUnknown } else { CommandStatus::Failed }
    })
}

/// Looks up the user `name`, and prints an error if it does not exist.
async fn find_user(tool: &ToolClient, name: &str) -> Result<Option<User>, Failure> {
    let Users { users, .. } = tool.get("/users").await.map_err(|error| Failure::NotNow(error.to_string()))?;
    let found = users.into_iter().find(|user| user.name == name);
    if found.is_none() {
        eprintln!("matrixkv: there is no user {name:?}; `ctl user add` adds one");
    }
    Ok(found)
}

/// Returns the name of the keyspace that the clients of `user` access. The default keyspace has an empty name.
async fn keyspace_of(keyspaces: &Keyspaces<'_>, user: String) -> Result<String, Failure> {
    let inherits = keyspaces.default_owner().await?.as_ref() == Some(&user) && keyspaces.read(&user).await?.is_unused();
    Ok(if inherits || user == Keyspace::title_of("") { String::new() } else { user })
}

fn state_name(keyspace: &Keyspace) -> &'static str {
    match keyspace.head() {
        None => "damaged",
        Some(head) if head.is_closed => "closed",
        Some(head) if head.is_open_and_never_written() => "unused",
        Some(_) => "serving",
    }
}

/// The columns of `etcd list` whose values come from `GET /keyspaces`.
const STATS_COLUMNS: [&str; 6] = ["key-bytes", "history-bytes", "leases", "watchers", "lag", "sequencer"];

async fn list(tool: &ToolClient, keyspaces: &Keyspaces<'_>) -> Result<CommandStatus, Failure> {
    let all = keyspaces.list().await?;
    let default_owner = keyspaces.default_owner().await?;
    // Ignore an error, since the list of keyspaces is useful without their statistics.
    let measured = tool.get::<api::keyspaces::Keyspaces>("/keyspaces").await.unwrap_or_default().keyspaces;
    let columns = [&["keyspace", "user", "revision", "compacted", "state"][..], &STATS_COLUMNS].concat();
    let mut table = show::table_with_header(&columns);
    let mut objects = Vec::new();
    for keyspace in &all {
        let user = if keyspace.name.is_empty() { default_owner.as_deref() } else { Some(keyspace.name.as_str()) };
        let (revision, compacted) = keyspace.head().map(|head| (head.revision, head.compacted)).unzip();
        let name = keyspace.title();
        let state = state_name(keyspace);
        let mut object =
            json!({ "name": name, "user": user, "revision": revision, "compacted": compacted, "state": state });
        let figures = json!(measured.iter().find(|measured| measured.name == name));
        for figure in STATS_COLUMNS {
            object[figure] = figures[figure].clone();
        }
        let cell = |column: &&str| match &object[if *column == "keyspace" { "name" } else { column }] {
            Value::Null => String::new(),
            Value::String(text) => printable(text),
            number => number.to_string(),
        };
        table.add_row(columns.iter().map(cell));
        objects.push(object);
    }
    if out::is_json_output() {
        out::print(json!({ "keyspaces": objects }));
    } else if all.is_empty() {
        out::print("no keyspace has been used");
    } else {
        out::print(table);
    }
    Ok(CommandStatus::Done)
}

async fn delete_keyspace(keyspaces: &Keyspaces<'_>, title: &str, is_confirmed: bool) -> Result<CommandStatus, Failure> {
    let Some(keyspace) = keyspaces.list().await?.into_iter().find(|keyspace| keyspace.title() == title) else {
        eprintln!("matrixkv: there is no keyspace {title:?}; `ctl etcd list` shows them");
        return Ok(CommandStatus::NotFound);
    };
    let revision = keyspace.head().map_or_else(String::new, |head| format!(", at revision {}", head.revision));
    print_line!("to be deleted: the keyspace {title} ({}{revision})", state_name(&keyspace));
    if !is_confirmed {
        let message = "nothing is changed yet; with --yes its keys and leases are gone for good. Stop its clients first, \
                   since its revisions begin again at 1";
        return Err(Failure::Invalid(message.into()));
    }
    keyspaces.delete(&keyspace.name).await.inspect_err(|_| {
        eprintln!("matrixkv: the keyspace may be closed; run the same command again to finish the deletion");
    })?;
    print_line!("the keyspace {title} is empty");
    Ok(CommandStatus::Done)
}
