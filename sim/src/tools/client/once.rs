//! Writes with an id. Copies of one arrive at several nodes, and change nothing after the first that did.

use matrixkv::types::ClusterVersion;

use super::{Ask, BACK_OFF, Client, Observed};
use crate::{check::Invariant, cluster::Cluster};

/// Copies that are sent at most while none is answered.
const COPIES_MAX: usize = 4;

/// Above the clock of any Rust client. So a calm cluster refuses none of these numbers, while Rust clients have to
/// catch up once such a session has expired.
const FIRST_NUMBER: u64 = 4_000_000_000_000_000;

/// Writes, and sends another copy, or a changed one, some time later. The history has one write, which ends before that copy is sent.
/// Gives the outcome, and the write with its id.
pub async fn set(client: &mut Client<impl Cluster>, node: usize, ask: Ask) -> (Observed, Option<Ask>) {
    let number = session_number(client);
    // The next write of a session would restore an entry that a shard has lost, so most sessions have only one.
    let session = number.filter(|number| !number.is_multiple_of(3)).unwrap_or_default();
    let in_session = |number| format!("client{}-{session} {number}", client.number);
    let acknowledged = number.map(|number| in_session(number - 1));
    let ask = Ask { id: number.map(in_session).or(ask.id), ..ask };
    let answered = client.operate(node, &ask).await;
    if !matches!(answered, Observed::Done(_)) {
        return (answered, Some(ask));
    }
    let recoveries = client.cluster.record().observer.model().shards.recovered();
    let other = (node + 1) % client.cluster.knobs().nodes;
    client.cluster.sleep(BACK_OFF.1).await;
    let is_changed = number.is_none() && client.cluster.now().as_micros().is_multiple_of(3);
    if is_changed && client.cluster.knobs().all_know(ClusterVersion::RELEASE_0_2_0) {
        demand_refusal_of_change(client, other, &ask).await;
    } else {
        client.exchange(other, &ask).await;
    }
    if acknowledged.is_some() {
        let (late, _) = client.exchange(other, &Ask { id: acknowledged, ..ask.clone() }).await;
        // A recovery in these moments may have lost the write that acknowledged the number.
        if matches!(late, Observed::Done(_))
            && client.cluster.record().observer.model().shards.recovered() == recoveries
        {
            let why = format!("node{other} executes an acknowledged number of client{}", client.number);
            client.cluster.record().violation(Invariant::Answer, client.cluster.now(), why);
        }
    }
    (answered, Some(ask))
}

/// Sends a changed copy of a write that is done and has an `Idempotency-Key`. The change is a condition that never holds,
/// so the history needs no entry for it.
async fn demand_refusal_of_change(client: &mut Client<impl Cluster>, node: usize, ask: &Ask) {
    let name = ask.id.as_deref().expect("the write has an id");
    let headers = [("idempotency-key", name), ("if-match", "\"0\"")];
    let body = ask.value.as_deref().unwrap_or_default().as_bytes();
    let answer = client.request(node, "PUT", &matrixkv::client::key_path(ask.key.as_bytes()), &headers, body).await;
    match answer.and_then(Result::ok).map(|answer| answer.status().as_u16()) {
        Some(422) => client.cluster.record().count("changed retries refused", 1),
        // A recovery or a jump of a clock may have made the key forget the write. Then the name belongs to the changed
        // request now, and the original is refused.
        Some(412) if matches!(client.exchange(node, ask).await.0, Observed::Done(_)) => {
            let why = format!("node{node} executes two different requests with the Idempotency-Key {name}");
            client.cluster.record().violation(Invariant::Keys, client.cluster.now(), why);
        }
        _ => {}
    }
}

/// The number of the next write in the client's session; `None` for the half that get an `Idempotency-Key`.
pub fn session_number(client: &Client<impl Cluster>) -> Option<u64> {
    let now = client.cluster.now();
    now.as_millis().is_multiple_of(2).then_some(FIRST_NUMBER + now.as_micros() as u64)
}

/// The header that carries this id. Only that of a session has a space.
pub fn header_of(id: &str) -> &'static str {
    if id.contains(' ') { "client-session" } else { "idempotency-key" }
}

/// Sends copies to one node after the other until one is answered. A refusal then says nothing of the copies before.
pub async fn exchange(client: &mut Client<impl Cluster>, node: usize, ask: &Ask) -> (Observed, String) {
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
