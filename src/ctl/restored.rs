//! `ctl restored`: monitors a restore from volume snapshots and, if the restore waits for the administrator's decision,
//! submits it.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use matrixkv_base::text::printable;
use matrixkv_client::{
    api::restored::{ConfirmRestore, RestoreState, Restored},
    http::Answer,
};

use super::{
    CommandStatus, decode, format_error_response,
    goal::{AdminClient, DesiredClusterState},
    operate::{CLUSTER_POLL_INTERVAL, report_error},
    recover::{describe_range, to_key_range},
    send_request,
    show::json,
};
use crate::out::print_line;

/// How long to wait for a node that has just been started to open its port.
const NODE_STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

impl AdminClient<'_> {
    /// Waits until the nodes have decided how to restore the cluster from its volume snapshots, and then until every
    /// shard is available.
    pub async fn wait_until_restored(&self, without: Vec<String>, accept_loss: bool) -> CommandStatus {
        let started_by = self.env.now() + NODE_STARTUP_TIMEOUT.min(self.timeout);
        while let Err(error) = send_request(self.env, self.nodes, "GET", "/restored", &[]).await {
            if self.env.now() >= started_by {
                eprintln!("matrixkv: {error}");
                return CommandStatus::Unreachable;
            }
            self.env.sleep(CLUSTER_POLL_INTERVAL).await;
        }
        match self.await_restore_plan(without, accept_loss).await {
            Ok(restore) => {
                print_losses(&restore);
                print_line!("the restore {} is decided: each shard continues from its latest log", json(&restore.name));
                print_line!("if a node is lost for good meanwhile, begin again with a new name, see docs/snapshots.md");
                self.wait_for(DesiredClusterState::AllShardsAvailable).await
            }
            Err(error) => report_error(&error),
        }
    }

    async fn await_restore_plan(&self, without: Vec<String>, accept_loss: bool) -> Result<Restored> {
        let deadline = self.env.now() + self.timeout;
        let mut restore: Restored = self.get("/restored").await?;
        // Skip the confirmation request below if the nodes have already agreed on a restore plan that gives up all
        // stores in `without`, so that a script can safely rerun the command.
        let is_given_up = |name: &String| {
            restore.given_up.iter().any(|store| store.name == *name || store.store_id.to_string() == *name)
        };
        let is_done = restore.state == RestoreState::Decided && without.iter().all(is_given_up);
        if restore.state != RestoreState::None && !is_done && (accept_loss || !without.is_empty()) {
            let command = json(ConfirmRestore { name: restore.name, without, accept_loss });
            let Answer { status, body, .. } =
                send_request(self.env, self.nodes, "POST", "/restored", command.as_bytes()).await?;
            ensure!(status == 200, format_error_response(status, &body));
            restore = decode(&body)?;
        }
        let mut reported = String::new();
        while restore.state == RestoreState::Waiting {
            if !restore.losses.is_empty() && !accept_loss {
                print_losses(&restore);
                bail!("no data are changed yet. Stop all nodes and bring other snapshots, or go on with --accept-loss");
            }
            if self.env.now() >= deadline {
                bail!(restore.why);
            }
            if restore.why != reported {
                eprintln!("matrixkv: {}", printable(&restore.why));
                reported = restore.why;
            }
            self.env.sleep(CLUSTER_POLL_INTERVAL).await;
            restore = self.get("/restored").await?;
        }
        ensure!(
            restore.state != RestoreState::None,
            "this node takes part in no restore from snapshots: it has no `restored`, a used name, or a new data \
                        folder. See docs/snapshots.md; for a backup use `matrixkv ctl restore DIR`"
        );
        ensure!(restore.why.is_empty(), restore.why);
        Ok(restore)
    }
}

fn print_losses(restore: &Restored) {
    for store in &restore.given_up {
        print_line!("given up: {} (store {})", printable(&store.name), store.store_id);
    }
    for loss in &restore.losses {
        let fate = if loss.is_empty {
            "are in no folder, and begin empty"
        } else {
            "may lack writes from before the oldest snapshot"
        };
        print_line!("the keys {} {fate}", describe_range(&to_key_range(&loss.range)));
    }
}
