//! Writes with an id. Copies of one arrive at several nodes, and change nothing after the first that did.

use super::client::{Ask, BACK_OFF, Client, Observed};
use crate::cluster::Cluster;

/// Copies that are sent at most while none is answered.
const COPIES_MAX: usize = 4;

/// Writes, and sends another copy some time later. The history has one write, which ends before that copy is sent.
pub(super) async fn set(client: &mut Client<impl Cluster>, node: usize, ask: Ask) -> Observed {
    if client.cluster.may_ignore_write_ids() {
        return client.operate(node, &Ask { id: None, ..ask }).await;
    }
    let answered = client.operate(node, &ask).await;
    if matches!(answered, Observed::Done(_)) {
        client.cluster.sleep(BACK_OFF.1).await;
        client.exchange((node + 1) % client.cluster.knobs().nodes, &ask).await;
    }
    answered
}

/// Sends copies to one node after the other until one is answered. A refusal then says nothing of the copies before.
pub(super) async fn exchange(client: &mut Client<impl Cluster>, node: usize, ask: &Ask) -> (Observed, String) {
    let nodes = client.cluster.knobs().nodes;
    let mut answer = client.exchange(node, ask).await;
    for copy in 1..COPIES_MAX {
        if answer.0 != Observed::Unknown {
            break;
        }
        client.cluster.sleep(BACK_OFF.1).await;
        let next = client.exchange((node + copy) % nodes, ask).await;
        if next.0 != Observed::Refused {
            answer = next;
        }
    }
    answer
}
