//! `ctl upgrade`: shows the versions of all nodes, or finalizes an upgrade for which the nodes are holding back the
//! cluster version (`hold-upgrade`).

use std::time::Duration;

use matrixkv_base::text::printable;
use matrixkv_client::{
    api::upgrade::{Upgrade, UpgradeCommand, UpgradedNode},
    http::{Answer, RequestError, format_error_response},
};
use matrixkv_env::Platform;

use super::{
    CommandStatus, decode,
    operate::report_error,
    print_response, send_request,
    show::{self, RenderedOutput},
};

const UPGRADE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the nodes that still block the upgrade are printed. A running node stops blocking it within a
/// few heartbeats of the request to finish the upgrade.
const PENDING_NODES_REPORT_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn show_upgrade_status(env: &Platform, nodes: &[String]) -> CommandStatus {
    print_upgrade_status(send_request(env, nodes, "GET", "/upgrade", &[]).await)
}

/// Finalizes the upgrade and waits for it to complete. The request is resent on every poll, because the receiving node
/// keeps it only in memory.
pub(super) async fn finish_upgrade(env: &Platform, nodes: &[String], timeout: Duration) -> CommandStatus {
    let body = show::json(UpgradeCommand::Finish {});
    let deadline = env.now() + timeout;
    let mut has_begun = false;
    let mut report_at = env.now();
    loop {
        let response = send_request(env, nodes, "POST", "/upgrade", body.as_bytes()).await;
        let keeps_polling = match &response {
            Ok(Answer { status: 200, body, .. }) => {
                has_begun = true;
                let open = decode(body).ok().filter(|upgrade: &Upgrade| upgrade.finishing);
                if let Some(upgrade) = open.as_ref().filter(|_| env.now() >= report_at) {
                    print_pending_nodes(upgrade);
                    report_at = env.now() + PENDING_NODES_REPORT_INTERVAL;
                }
                open.is_some()
            }
            Ok(Answer { status: 503, body, .. }) => {
                if env.now() >= report_at {
                    eprintln!("matrixkv: waiting: {}", format_error_response(503, body));
                    report_at = env.now() + PENDING_NODES_REPORT_INTERVAL;
                }
                true
            }
            Ok(_) => false,
            Err(_) => has_begun,
        };
        if !keeps_polling {
            return print_upgrade_status(response);
        }
        if env.now() >= deadline {
            let exit_status = print_upgrade_status(response);
            if !has_begun {
                return exit_status;
            }
            report_error(&format!("not finished after {timeout:?}; the upgrade ends by itself once all nodes are up"));
            return CommandStatus::OutcomeUnknown;
        }
        env.sleep(UPGRADE_POLL_INTERVAL).await;
    }
}

/// Prints the nodes that the upgrade is still waiting for.
fn print_pending_nodes(upgrade: &Upgrade) {
    let awaited = upgrade.nodes.iter().filter(|node| node.holds || node.folder < upgrade.newest_version);
    let (holding, others): (Vec<_>, Vec<_>) = awaited.partition(|node| node.holds);
    let names: Vec<_> =
        if holding.is_empty() { others } else { holding }.iter().map(|node| printable(&node.name)).collect();
    if !names.is_empty() {
        eprintln!("matrixkv: the upgrade goes on even if this command ends, and waits for {}", names.join(", "));
    }
}

fn print_upgrade_status(response: Result<Answer, RequestError>) -> CommandStatus {
    print_response(response, render_versions)
}

fn render_versions(Upgrade { cluster_version, newest_version, finishing, nodes, .. }: Upgrade) -> RenderedOutput {
    let state = if cluster_version >= newest_version {
        "no upgrade is under way".to_owned()
    } else if finishing || nodes.iter().all(|node| !node.holds && node.build == newest_version) {
        format!("the upgrade to version {newest_version} is being finished, so do not roll a node back")
    } else if nodes.iter().any(|node| node.folder > cluster_version) {
        format!("the upgrade to version {newest_version} has raised some folders, and cannot be rolled back")
    } else if nodes.iter().any(|node| node.holds) {
        format!("the upgrade to version {newest_version} is held open, and each node can be rolled back")
    } else {
        format!("the upgrade to version {newest_version} is final as soon as all nodes run that build")
    };
    let mut table = show::table_with_header(&["node", "store", "build knows", "folder needs", "holds"]);
    for UpgradedNode { store_id, name, build, folder, holds } in nodes {
        let holds = if holds { "yes" } else { "no" }.into();
        table.add_row([printable(&name), store_id.to_string(), build.to_string(), folder.to_string(), holds]);
    }
    vec![format!("The cluster has version {cluster_version}; {state}."), table.to_string()].into()
}
