//! `ctl recover`: gives up stores whose data are permanently lost, so that their shards can continue without them.
//! First prints what each shard would lose.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, bail};
use matrixkv_base::{text::printable, types::KeyRange};
use matrixkv_client::{
    api::{
        cluster::{self, Range, StoreState, Stores},
        operators::Admin,
        recovery::{Fate, Lost, Outlook, Recovery},
        status::Status,
    },
    http::Answer,
};
use matrixkv_etcd::rows::RESERVED_RANGE_START;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{
    CommandStatus, decode, format_error_response,
    goal::{AdminClient, DesiredClusterState, StoreRef},
    operate::{CLUSTER_POLL_INTERVAL, report_error},
    send_request,
    show::json,
};
use crate::out::print_line;

/// How long to wait for lagging replicas to catch up, if they affect the preview of what a recovery would lose.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The effect of a recovery: the shards, classified by what remains of them without the lost stores.
#[derive(Debug, Default, PartialEq)]
struct RecoveryImpact {
    /// The number of shards that keep their quorum.
    shards_with_quorum: usize,
    /// The formatted key ranges of the shards that lose their quorum but keep a replica.
    ranges_without_quorum: Vec<String>,
    /// The formatted key ranges of the shards that lose all replicas.
    ranges_without_replica: Vec<String>,
    /// The key ranges that need recovery: those in `ranges_without_quorum` and `ranges_without_replica`, with adjacent
    /// ranges merged.
    recovered_ranges: Vec<KeyRange>,
}

impl RecoveryImpact {
    fn from_preview(preview: &Recovery) -> RecoveryImpact {
        let mut impact = RecoveryImpact::default();
        preview.shards.iter().for_each(|shard| impact.add(&shard.range, shard.fate));
        impact
    }

    fn add(&mut self, range: &Range, fate: Fate) {
        let keys = to_key_range(range);
        match fate {
            Fate::Kept => return self.shards_with_quorum += 1,
            Fate::OneReplica => self.ranges_without_quorum.push(describe_range(&keys)),
            Fate::Empty => self.ranges_without_replica.push(describe_range(&keys)),
        }
        match self.recovered_ranges.last_mut() {
            Some(last) if last.end == keys.start => last.end = keys.end,
            _ => self.recovered_ranges.push(keys),
        }
    }

    fn print(&self) {
        print_line!("{} shards keep a majority", self.shards_with_quorum);
        print_line!(
            "{} shards go on with the data of one replica, which may lack their last writes",
            self.ranges_without_quorum.len()
        );
        self.ranges_without_quorum.iter().for_each(|range| print_line!("  the keys {range}"));
        print_line!(
            "{} shards have no replica left, and begin empty unless another shard has their rows",
            self.ranges_without_replica.len()
        );
        self.ranges_without_replica.iter().for_each(|range| print_line!("  all keys {range}"));
        if self.recovered_ranges.is_empty() {
            return print_line!("no transaction is torn");
        }
        // The warning below includes transactions that only read a lost key, because a transaction's commit record is
        // stored in the shard of its first key, even if that key is only read.
        print_line!("these transactions may be torn, so that only some of their writes remain, also on other keys:");
        self.recovered_ranges
            .iter()
            .for_each(|keys| print_line!("  those that read or wrote a key {}", describe_range(keys)));
        print_line!(
            "an Idempotency-Key is lost with the first key that its request writes, so a retry may be applied twice, also \
             to other keys"
        );
        if self.overlaps_etcd_range() {
            print_line!("if etcd's API is in use, its keyspaces may be torn and their revisions go back:");
            print_line!("  `ctl etcd list` shows them, and `ctl restore DIR --keyspace NAME --overwrite` replaces one");
        }
    }

    /// Returns whether a recovered shard overlaps the key range that is reserved for the etcd layer.
    fn overlaps_etcd_range(&self) -> bool {
        self.recovered_ranges.iter().any(|keys| keys.end.is_empty() || *keys.end > *RESERVED_RANGE_START)
    }
}

impl AdminClient<'_> {
    /// Previews the loss of the stores in `wanted`. If `is_confirmed` is set, gives them up and waits until every shard
    /// is available.
    pub async fn recover(&self, wanted: &[String], is_confirmed: bool) -> CommandStatus {
        // Fetch the preview before `/stores`. Building the preview makes the node query all other nodes, which
        // completes its list of stores.
        let preview = match self.fetch_recovery_preview(wanted).await {
            Ok(preview) => preview,
            Err(error) => return report_error(&error),
        };
        let stores = match self.get("/stores").await {
            Ok(Stores { stores, .. }) => stores,
            Err(error) => return report_error(&error),
        };
        let is_gone = |store: &cluster::Store| matches!(store.state, StoreState::Lost | StoreState::Removed);
        let (mut lost, mut names): (Vec<StoreRef>, Vec<String>) = Default::default();
        for name in wanted {
            let mut named = stores.iter().filter(|store| store.name == *name).peekable();
            if named.peek().is_some() && named.all(is_gone) {
                print_line!("{name} is given up already");
                names.push(name.clone());
                continue;
            }
            match self.find_store(name).await {
                Ok(store) => {
                    names.push(store.name.clone());
                    lost.push(store);
                }
                Err(exit_status) => return exit_status,
            }
        }
        let running = lost.iter().find(|store| preview.running.iter().any(|other| other.store_id == store.id));
        lost.iter().for_each(|store| print_line!("to be given up: {store}"));
        let gone = stores.iter().filter(|store| is_gone(store)).map(|store| store.store_id);
        let gone: BTreeSet<_> = gone.chain(lost.iter().map(|store| store.id)).collect();
        let lost_nodes = Lost { lost: names, stores: Some(gone.into_iter().collect()) };
        print_preview(&preview);
        // Reject a live store up front. Prophet would reject it too, but the stores before it in `lost` would already
        // have been declared permanently lost.
        if let Some(store) = running {
            return report_error(&format!("{store} still answers, so no store is given up; drain it if it lives"));
        }
        if !is_confirmed {
            let message = "nothing is changed yet; with --yes the stores are given up for good, so make sure that their nodes \
                       never run again with their present data";
            return report_error(message);
        }
        if let Err(error) = self.declare_stores_lost(&lost, lost_nodes).await {
            return report_error(&error);
        }
        let exit_status = self.wait_for(DesiredClusterState::AllShardsAvailable).await;
        // Print the locked keys again: the recovery releases the locks, so no later command can list them.
        print_locked_keys(&preview, "may have lost");
        exit_status
    }

    /// Fetches a preview of the recovery that would follow if the stores named in `wanted` were declared lost. The
    /// responding node computes it by querying all remaining nodes.
    async fn fetch_recovery_preview(&self, wanted: &[String]) -> Result<Recovery> {
        let lost = wanted.iter().map(|name| format!("lost={}", utf8_percent_encode(name, NON_ALPHANUMERIC)));
        let path = format!("/recovery?{}", lost.collect::<Vec<_>>().join("&"));
        let deadline = self.env.now() + self.timeout;
        let mut reported = String::new();
        let mut first_at = None;
        loop {
            let Answer { status, body, .. } = send_request(self.env, self.nodes, "GET", &path, &[]).await?;
            match status {
                200 => {
                    let preview = decode(&body)?;
                    let now = self.env.now();
                    if shards_with_provisional_outcome(&preview).next().is_none()
                        || now >= *first_at.get_or_insert(now) + CATCH_UP_TIMEOUT
                    {
                        return Ok(preview);
                    }
                }
                503 if self.env.now() < deadline => {
                    print_retry_reason_if_new(format_error_response(status, &body), &mut reported)
                }
                _ => bail!(format_error_response(status, &body)),
            }
            self.env.sleep(CLUSTER_POLL_INTERVAL).await;
        }
    }

    /// Tells Prophet that the `lost` stores are permanently lost, and retries until it has accepted that. Before that,
    /// reports `lost_nodes` as lost. If Prophet's own raft group lost its quorum with those nodes, that report makes a
    /// surviving member rebuild the group as its only member.
    async fn declare_stores_lost(&self, lost: &[StoreRef], lost_nodes: Lost) -> Result<()> {
        let mut commands = vec![("/prophet", json(lost_nodes), None)];
        commands.extend(lost.iter().map(|store| ("/operators", json(Admin::GiveUp { store: store.id }), Some(store))));
        let deadline = self.env.now() + self.timeout;
        let mut next = 0;
        let mut reported = String::new();
        while let Some((path, body, store)) = commands.get(next) {
            let message = match send_request(self.env, self.nodes, "POST", path, body.as_bytes()).await {
                Ok(Answer { status: 200, .. }) => {
                    next += 1;
                    continue;
                }
                Ok(Answer { status: status @ (503 | 504), body, .. }) => format_error_response(status, &body),
                // Prophet refuses to give up a store that it still considers alive. Retry, because it detects a dead
                // store a few heartbeats later than `ctl status` does.
                Ok(Answer { status: 400, body, .. }) if self.is_store_unresponsive(*store).await => {
                    format_error_response(400, &body)
                }
                Ok(Answer { status, body, .. }) => bail!(format_error_response(status, &body)),
                Err(error) => error.to_string(),
            };
            if self.env.now() >= deadline {
                bail!(message);
            }
            print_retry_reason_if_new(message, &mut reported);
            self.env.sleep(CLUSTER_POLL_INTERVAL).await;
            // Send all commands again from the first one, since Prophet's leader may have lost its quorum in the
            // meantime. That is safe because the commands are idempotent.
            next = 0;
        }
        lost.iter().for_each(|store| print_line!("{store} is given up"));
        Ok(())
    }

    /// Returns whether `store` is given and currently does not respond.
    async fn is_store_unresponsive(&self, store: Option<&StoreRef>) -> bool {
        let Some(store) = store else { return false };
        self.get::<Status>("/status").await.is_ok_and(|status| status.silent_store_ids.contains(&store.id))
    }
}

/// Prints the reason for a retry, unless it equals the last one that was `reported`.
fn print_retry_reason_if_new(message: String, reported: &mut String) {
    if message != *reported {
        eprintln!("matrixkv: {message}; trying again");
        *reported = message;
    }
}

pub(super) fn to_key_range(range: &Range) -> KeyRange {
    KeyRange { start: range.start_key(), end: range.end_key() }
}

/// Describes a key range in words.
pub(super) fn describe_range(keys: &KeyRange) -> String {
    let [start, end] = [&keys.start, &keys.end].map(|key| json(String::from_utf8_lossy(key)));
    match (keys.start.is_empty(), keys.end.is_empty()) {
        (true, true) => "from the first to the last".into(),
        (true, false) => format!("before {end}"),
        (false, true) => format!("from {start} on"),
        (false, false) => format!("from {start} to {end}"),
    }
}

fn print_unresponsive(name: &str) {
    print_line!("{} does not answer either: start it first, or give it up as well", json(name));
}

/// Returns the shards whose predicted recovery outcome is not final, because a surviving replica may still catch up.
fn shards_with_provisional_outcome(preview: &Recovery) -> impl Iterator<Item = &Outlook> {
    preview.shards.iter().filter(|shard| !shard.is_final)
}

fn print_preview(preview: &Recovery) {
    let survivors: Vec<_> = preview.left.iter().map(|store| store.name.as_str()).collect();
    print_line!("the nodes that are left: {}", survivors.join(", "));
    preview.silent.iter().for_each(|store| print_unresponsive(&store.name));
    let impact = RecoveryImpact::from_preview(preview);
    impact.print();
    print_locked_keys(preview, "may lose");
    print_quarantined_files(preview, &impact);
    for shard in shards_with_provisional_outcome(preview) {
        print_line!(
            "the keys {} fare better if a replica catches up first",
            describe_range(&to_key_range(&shard.range))
        );
    }
    if !preview.prophet_keeps_majority {
        print_line!(
            "Prophet goes on with one member, and with the shards, stores, users and settings that these nodes know"
        );
        if preview.users == 0 {
            print_line!("they know no users, so no request will need a token");
        }
    }
}

/// Prints the keys that may lose a write although their own shard keeps its quorum. They are locked by a transaction
/// whose commit record is in a shard that has lost its quorum.
fn print_locked_keys(preview: &Recovery, verb: &str) {
    if !preview.locked_keys.is_empty() {
        print_line!(
            "{} keys of shards with a majority {verb} an acknowledged write, since their transactions committed in a lost \
             shard:",
            preview.locked_keys.len()
        );
        preview.locked_keys.iter().for_each(|key| print_line!("  {}", printable(key)));
    }
    if !preview.locked_keys_complete && preview.shards.iter().any(|shard| shard.fate != Fate::Kept) {
        print_line!(
            "not all locks could be read, so keys that are not listed {verb} an acknowledged write, also in shards with a \
             majority"
        );
    }
}

/// Prints what can be rescued from the quarantined files of the lost stores.
fn print_quarantined_files(preview: &Recovery, impact: &RecoveryImpact) {
    if preview.files_aside.is_empty() || impact.recovered_ranges.is_empty() {
        return;
    }
    let names: BTreeSet<_> = preview.files_aside.iter().map(|store| store.name.as_str()).collect();
    print_line!("these nodes have files that they set aside as damaged: {}", Vec::from_iter(names).join(", "));
    impact.recovered_ranges.iter().for_each(|keys| {
        print_line!("  they may have the only copy of acknowledged writes to the keys {}", describe_range(keys));
    });
    // Suggest `take-back`, which puts quarantined files back into use, only if Prophet has lost its quorum. While
    // Prophet is available, a node that quarantines its files registers as a new store, and the files of its old store
    // can then no longer be used.
    if !preview.prophet_keeps_majority {
        print_line!(
            "  if they are whole, `matrixkv take-back` on a stopped node loses no write; not after this recovery"
        );
    }
    print_line!("  `matrixkv inspect DIR/damaged-N.store.redb --rows` rescues the rows that can be read");
    print_line!("  the files stay until you remove them");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovered_ranges_exclude_shards_that_keep_their_quorum() {
        let mut impact = RecoveryImpact::default();
        // Both boundaries of the surviving shard render as the same lossy UTF-8 text.
        let keys: [&[u8]; 5] = [b"", b"b", b"c\x80", b"c\x81", b""];
        let fates = [Fate::Empty, Fate::OneReplica, Fate::Kept, Fate::Empty];
        keys.windows(2).zip(fates).for_each(|(pair, fate)| impact.add(&Range::new(pair[0], pair[1]), fate));
        let range = |start: &[u8], end: &[u8]| KeyRange { start: start.into(), end: end.into() };
        assert_eq!(impact.recovered_ranges, [range(b"", b"c\x80"), range(b"c\x81", b"")]);
    }
}
