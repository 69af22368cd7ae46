//! A simulated administrator who acts only on `ctl status`, and has no spare hardware.

use serde_json::json;

use super::load::Load;
use crate::{cluster::call::Call, knobs::Knobs, world::State};

/// Follows the status's remedy for a problem that names `node`. Returns a description of the remedy, or an error that
/// says why none could be followed.
pub(super) async fn follow_status(load: &Load, node: usize) -> Result<String, String> {
    let (world, name) = (&load.world, Knobs::host(node));
    let named = load.problems().await?.into_iter().filter(|problem| problem.what.contains(&name));
    let remedies: Vec<_> = named.map(|problem| problem.remedy).collect();
    for remedy in &remedies {
        match world.state(node) {
            State::Down if remedy.starts_with("start ") => world.restart(node),
            State::Gone if remedy.starts_with("start ") => world.bring_back(node),
            _ => {
                let Some(call) = first_command(remedy) else { continue };
                load.insist(call).await.map_err(|(_, why)| format!("the status advises \"{remedy}\", and {why}"))?;
            }
        }
        return Ok(format!("the status advised \"{remedy}\""));
    }
    Err(match remedies.first() {
        Some(remedy) => format!("the status advises \"{remedy}\", which cannot be done"),
        None => format!("the status does not name {name}"),
    })
}

/// Returns the request for the first command in `remedy` whose only argument is a store, such as
/// `matrixkv ctl drain 5`.
fn first_command(remedy: &str) -> Option<Call> {
    remedy.split('`').find_map(|quoted| {
        let (command, store) = quoted.strip_prefix("matrixkv ctl ")?.split_once(' ')?;
        Some(Call::post("/operators", json!({ "command": command, "store": store.parse::<u64>().ok()? })))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_in_a_remedy_becomes_a_request() {
        let call = first_command("see `matrixkv ctl operators`, delete keys, or `matrixkv ctl drain 5`").unwrap();
        assert_eq!(call.to_string(), r#"POST /operators {"command":"drain","store":5}"#);
        assert!(first_command("give its disk more space").is_none());
    }
}
