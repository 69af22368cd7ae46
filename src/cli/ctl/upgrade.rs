//! `ctl upgrade`: shows the versions of all nodes, or finishes an upgrade that they hold open.

use std::time::Duration;

use super::{
    End, ask, decode,
    operate::refused,
    print_answer,
    show::{self, Shown},
};
use crate::{
    api::upgrade::{Upgrade, UpgradeCommand, UpgradedNode},
    client::http::{Answer, RequestError},
    env::Env,
    text::printable,
};

const POLL_EVERY: Duration = Duration::from_secs(1);

pub(super) async fn show<E: Env>(env: &E, nodes: &[String]) -> End {
    report(ask(env, nodes, "GET", "/upgrade", &[]).await)
}

/// The command is repeated, since the asked node keeps it only in memory.
pub(super) async fn finish<E: Env>(env: &E, nodes: &[String], timeout: Duration) -> End {
    let (body, deadline) = (show::json(UpgradeCommand::Finish {}), env.now() + timeout);
    let mut has_begun = false;
    loop {
        let answer = ask(env, nodes, "POST", "/upgrade", body.as_bytes()).await;
        let goes_on = match &answer {
            Ok(Answer { status: 200, body, .. }) => {
                has_begun = true;
                decode(body).is_ok_and(|upgrade: Upgrade| upgrade.cluster_version < upgrade.newest_version)
            }
            Ok(Answer { status, .. }) => *status == 503,
            Err(_) => has_begun,
        };
        if !goes_on {
            return report(answer);
        }
        if env.now() >= deadline {
            let end = report(answer);
            if !has_begun {
                return end;
            }
            refused(&format!("not finished after {timeout:?}; the upgrade ends by itself once all nodes are up"));
            return End::Unknown;
        }
        env.sleep(POLL_EVERY).await;
    }
}

fn report(answer: Result<Answer, RequestError>) -> End {
    if matches!(answer, Ok(Answer { status: 404, .. })) {
        return refused("the node that was asked runs an older build; ask one that is upgraded");
    }
    print_answer(answer, versions)
}

fn versions(Upgrade { cluster_version, newest_version, nodes, .. }: Upgrade) -> Shown {
    let state = if cluster_version >= newest_version {
        "no upgrade is under way".to_owned()
    } else if nodes.iter().any(|node| node.folder > cluster_version) {
        format!("the upgrade to version {newest_version} is being finished, and cannot be rolled back")
    } else if nodes.iter().any(|node| node.holds) {
        format!("the upgrade to version {newest_version} is held open, and each node can be rolled back")
    } else {
        format!("the upgrade to version {newest_version} is final as soon as all nodes run that build")
    };
    let mut table = show::table(&["node", "store", "build knows", "folder needs", "holds"]);
    for UpgradedNode { store_id, name, build, folder, holds } in nodes {
        let holds = if holds { "yes" } else { "no" }.into();
        table.add_row([printable(&name), store_id.to_string(), build.to_string(), folder.to_string(), holds]);
    }
    vec![format!("The cluster has version {cluster_version}; {state}."), table.to_string()].into()
}
