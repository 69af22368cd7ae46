//! Lists, replaces and deletes the keyspaces of the etcd layer, on behalf of an administrator's tools.
//!
//! A tool closes a keyspace, removes its rows, writes new ones, and opens it. Invariants:
//! - a keyspace serves no requests between closing and opening, even if the tool exits early (test
//!   `a_restore_brings_a_keyspace_back_wholly_or_not_at_all`);
//! - each write is conditional on the closed head that its own tool wrote, so neither a delayed attempt nor a second
//!   tool can mix in rows. For this reason the rows are not removed by a range deletion, which has no condition
//!   (workload `etcd`).

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use matrixkv_base::types::abbreviate_key;
use matrixkv_client::{
    Failure, Page, Step, Txn, When,
    api::{self, export::ETCD_ROWS_HEADER},
    failure_from_response,
    http::Answer,
    parse_page, parse_txn_result,
    tool::{Request, ToolClient},
};
use matrixkv_etcd::{
    Message,
    rows::{self, Head, RESERVED_RANGE_MARKER_VALUE, RESERVED_RANGE_START, RowKeyBuilder},
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{Pairs, copy::history::DeadRows};

/// The maximum number of rows in one transaction, not counting the head.
const BATCH_ROWS: usize = 1000;
/// The bytes of keys and values in one transaction. If the cluster rejects a batch, the size is halved, down to a
/// single row.
const BATCH_BYTES_MAX: usize = 256 << 10;
const BATCH_BYTES_MIN: usize = 512;
/// The maximum length of the start key of a scan.
const START_BYTES_MAX: usize = 1000;
/// The number of attempts to close a keyspace while its sequencer keeps writing the head.
const CLOSE_ATTEMPTS: usize = 10;

const DEFAULT: &str = api::keyspaces::Keyspace::DEFAULT;

/// A key with its new value, or with `None` to delete it.
pub type Change = (Bytes, Option<Bytes>);

/// The state of a keyspace when its head row was read.
pub struct Keyspace {
    /// The name of the keyspace's user. The default keyspace, which a cluster without users serves, has an empty name.
    pub name: String,
    row: Option<Bytes>,
}

impl Keyspace {
    /// Returns the name that commands use for the keyspace `name`.
    pub fn title_of(name: &str) -> &str {
        if name.is_empty() { DEFAULT } else { name }
    }

    /// Returns the name that commands use for this keyspace.
    pub fn title(&self) -> &str {
        Keyspace::title_of(&self.name)
    }

    /// Returns the head, or `None` if the head row is malformed.
    pub fn head(&self) -> Option<Head> {
        Head::decode_row(self.row.as_ref()).ok()
    }

    /// Returns whether the keyspace is open and has never been written.
    pub fn is_unused(&self) -> bool {
        self.head().is_some_and(|head| head.is_open_and_never_written())
    }

    /// Returns whether the keyspace can be replaced without losing anything that clients can read.
    pub fn is_free(&self) -> bool {
        self.head().is_some_and(|head| head.is_open_and_never_written() || head.is_closed)
    }

    /// Returns a transaction with the condition that the head row has not changed.
    fn unchanged(&self) -> Txn {
        let head = RowKeyBuilder::for_keyspace(&self.name).head_row_key();
        match &self.row {
            Some(row) => Txn::new().when_value(head, row),
            None => Txn::new().when(head, When::Absent),
        }
    }
}

/// The policy for a keyspace that clients have written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InUse {
    Refuse,
    Replace,
}

/// The keyspaces of a cluster.
pub struct Keyspaces<'a> {
    tool: &'a ToolClient,
}

impl Clone for Keyspaces<'_> {
    fn clone(&self) -> Self {
        Keyspaces { tool: self.tool }
    }
}

impl<'a> Keyspaces<'a> {
    /// Returns the keyspaces of the cluster to which `tool` connects.
    pub fn of(tool: &'a ToolClient) -> Self {
        Keyspaces { tool }
    }

    /// Returns all keyspaces that have at least one row, ordered by name.
    pub async fn list(&self) -> Result<Vec<Keyspace>, Failure> {
        let mut found = Vec::new();
        if self.get(RESERVED_RANGE_START).await?.is_none_or(|value| value != RESERVED_RANGE_MARKER_VALUE) {
            return Ok(found);
        }
        let mut start = Some(Bytes::from(rows::keyspaces_range().start));
        while let Some(from) = start {
            let Page { rows, next } = self.scan(&from, "keys-only=true&limit=1").await?;
            start = next;
            if let Some(name) = rows.first().and_then(|(key, _)| RowKeyBuilder::keyspace_of(key)) {
                found.push(self.read(name).await?);
                start = Some(RowKeyBuilder::for_keyspace(name).keyspace_range().end.into());
            }
        }
        Ok(found)
    }

    /// Reads the keyspace `name`, which need not have any row.
    pub async fn read(&self, name: &str) -> Result<Keyspace, Failure> {
        Ok(Keyspace { name: name.into(), row: self.get(&RowKeyBuilder::for_keyspace(name).head_row_key()).await? })
    }

    /// Returns the user who has inherited the default keyspace.
    pub async fn default_owner(&self) -> Result<Option<String>, Failure> {
        Ok(self.get(&rows::default_keyspace_owner_key()).await?.map(|name| String::from_utf8_lossy(&name).into_owned()))
    }

    /// Makes `user` the owner of the default keyspace. The call is idempotent.
    pub async fn give(&self, user: &str) -> Result<(), Failure> {
        let own = self.read(user).await?;
        let txn = own.unchanged().when(rows::default_keyspace_owner_key(), When::Absent);
        if own.is_unused() && self.commit(&txn.then(Step::set(rows::default_keyspace_owner_key(), user))).await? {
            return Ok(());
        }
        match self.default_owner().await? {
            Some(owner) if owner == user => Ok(()),
            Some(owner) => Err(Failure::Invalid(format!("the keyspace {DEFAULT} belongs to {owner}, for good"))),
            None => Err(Failure::Invalid(format!("{user} has a keyspace in use, and a user has only one"))),
        }
    }

    /// Closes and empties a keyspace that [is free](Keyspace::is_free).
    pub async fn close(&self, name: &str) -> Result<Closed<'a>, Failure> {
        self.take(name, InUse::Refuse).await
    }

    /// Closes and empties a keyspace, so that it can be refilled.
    pub(super) async fn take(&self, name: &str, in_use: InUse) -> Result<Closed<'a>, Failure> {
        for _ in 0..CLOSE_ATTEMPTS {
            let keyspace = self.read(name).await?;
            if !keyspace.is_free() && in_use == InUse::Replace {
                return Ok(self.close_if(name, Txn::new()).await?.expect("the transaction has no condition"));
            }
            if !keyspace.is_free() {
                let title = keyspace.title();
                let reason = format!(
                    "the keyspace {title} is in use, and stays; `ctl etcd delete {title}` empties it, and `ctl restore \
                     --keyspace {title} --overwrite` replaces it. Save its keys with `ctl backup` first"
                );
                return Err(Failure::Invalid(reason));
            }
            let mut txn = keyspace.unchanged();
            if keyspace.is_unused() && !name.is_empty() {
                match self.default_owner().await? {
                    None => txn = txn.when(rows::default_keyspace_owner_key(), When::Absent),
                    Some(owner) if owner == name => {
                        let reason = format!("{name} has got the keyspace {DEFAULT} for good, and a user has only one");
                        return Err(Failure::Invalid(reason));
                    }
                    Some(_) => {}
                }
            }
            if let Some(closed) = self.close_if(name, txn).await? {
                return Ok(closed);
            }
        }
        Err(Failure::NotNow(format!("clients keep changing the keyspace {}", Keyspace::title_of(name))))
    }

    /// Removes all keys, leases and revisions of a keyspace, even while clients use it.
    pub async fn delete(&self, name: &str) -> Result<(), Failure> {
        let closed = self.close_if(name, Txn::new()).await?.expect("the transaction has no condition");
        closed.open(Head::empty(), Vec::new()).await
    }

    /// Fails if clients could not write `key`, because the key of one of its rows would exceed the limit.
    pub async fn check_length(&self, name: &str, key: &[u8]) -> Result<(), Failure> {
        let rows = RowKeyBuilder::for_keyspace(name);
        self.get(&rows.lease_attachment_key(0, key)).await.map(drop).map_err(|failure| match failure {
            Failure::Invalid(reason) => Failure::Invalid(format!(
                "the key {} needs a limits.key-bytes-max of {} ({reason})",
                abbreviate_key(key),
                key.len() + rows.key_overhead()
            )),
            other => other,
        })
    }

    /// Closes and empties the keyspace. Returns `None` if a condition of `txn` does not hold.
    async fn close_if(&self, name: &str, txn: Txn) -> Result<Option<Closed<'a>>, Failure> {
        let rows = RowKeyBuilder::for_keyspace(name);
        // Clients may still add a few revisions after this read, but the revision bump of a restore is far larger.
        let former_revision = self.read(name).await?.head().map_or(0, |head| head.highest_revision());
        let head = Head { is_closed: true, generation: self.generation(), former_revision, ..Head::empty() };
        let head = head.encode_to_vec();
        // Deleting the applier's row fences an applier that is still running.
        if !self
            .commit(&txn.then(Step::set(rows.head_row_key(), &head)).then(Step::delete(rows.applier_id_key())))
            .await?
        {
            return Ok(None);
        }
        let keyspace = Keyspace { name: name.into(), row: Some(head.into()) };
        let mut closed =
            Closed { keyspaces: self.clone(), keyspace, rows, former_revision, batch_bytes: BATCH_BYTES_MAX };
        closed.wipe().await?;
        Ok(Some(closed))
    }

    fn generation(&self) -> u64 {
        self.tool.env().rng().nonzero_id()
    }

    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        let body = Txn::new().then(Step::get(key)).body();
        let body = accepted(self.tool.send_read_with_retries(transaction(&body)).await?)?;
        let result = parse_txn_result(&body).and_then(|result| result.results?.pop());
        Ok(result.ok_or_else(not_understood)?.value)
    }

    /// Returns a page of rows starting at `start`.
    async fn scan(&self, start: &[u8], options: &str) -> Result<Page, Failure> {
        let start = BASE64_STANDARD.encode(start);
        let start = utf8_percent_encode(&start, NON_ALPHANUMERIC);
        let path = format!("/scan?{options}&consistent=false&start-base64={start}");
        let response =
            self.tool.send_read_with_retries(Request { headers: &[ETCD_ROWS_HEADER], ..Request::get(&path) }).await?;
        parse_page(&accepted(response)?).ok_or_else(not_understood)
    }

    /// Runs `txn`, and returns whether its conditions held.
    async fn commit(&self, txn: &Txn) -> Result<bool, Failure> {
        let body = accepted(self.tool.write(transaction(&txn.body())).await?)?;
        Ok(parse_txn_result(&body).ok_or_else(not_understood)?.is_then)
    }
}

/// A keyspace that this tool has closed and emptied.
pub struct Closed<'a> {
    keyspaces: Keyspaces<'a>,
    keyspace: Keyspace,
    /// Builds the keys of the keyspace's rows.
    pub rows: RowKeyBuilder,
    /// The highest revision of the keyspace before it was closed.
    pub former_revision: i64,
    batch_bytes: usize,
}

/// The position of the first unwritten byte in a list of changes.
#[derive(Clone, Copy, Default)]
struct Position {
    change: usize,
    offset: usize,
}

impl Closed<'_> {
    /// Writes rows other than the head.
    pub async fn write(&mut self, changes: &[Change]) -> Result<(), Failure> {
        let mut position = Position::default();
        while let Some((key, _)) = changes.get(position.change) {
            let (steps, next) = batch(changes, position, self.batch_bytes);
            match self.commit(steps).await {
                Ok(()) => position = next,
                Err(Failure::Invalid(_)) if self.batch_bytes > BATCH_BYTES_MIN => self.batch_bytes /= 2,
                Err(Failure::Invalid(reason)) => {
                    let row = key.strip_prefix(&self.rows.current_value_key(&[])[..]).unwrap_or(key);
                    let limits = "limits.key-bytes-max, limits.value-bytes-max";
                    return Err(Failure::Invalid(format!(
                        "the row of {} is refused: {reason} ({limits})",
                        abbreviate_key(row)
                    )));
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(())
    }

    /// Writes rows that were copied from a keyspace with the same name and with `head`. Skips the sequencer's rows, and
    /// the dead rows that older releases included in backups.
    pub(super) async fn write_copied(&mut self, mut pairs: Pairs, head: &Head) -> Result<(), Failure> {
        let left_out = [self.rows.head_row_key(), self.rows.applier_id_key()];
        let dead = DeadRows::of(&self.rows, head);
        pairs.retain(|key, _| !dead.contains(key));
        let changes = pairs.into_iter().map(|(key, entry)| (Bytes::from(key), Some(entry.value.into())));
        self.write(&Vec::from_iter(changes.filter(|(key, _)| !left_out.contains(key)))).await
    }

    /// Opens the copy of the keyspace with `head` at a revision that no client has seen, and returns that revision.
    pub(super) async fn open_raised(self, head: &Head) -> Result<i64, Failure> {
        let (head, log) = head.after_restore_revision_bump(self.former_revision);
        let revision = head.revision;
        let log = Step::set(self.rows.log_row_key(head.revision), log.encode_to_vec());
        self.open(head, vec![log]).await.map(|()| revision)
    }

    /// Opens the keyspace with `head` in a new generation. The `last` steps are part of the same transaction.
    pub async fn open(self, head: Head, mut last: Vec<Step>) -> Result<(), Failure> {
        let head = Head { generation: self.keyspaces.generation(), former_revision: self.former_revision, ..head };
        last.push(Step::set(self.rows.head_row_key(), head.encode_to_vec()));
        self.commit(last).await
    }

    async fn wipe(&mut self) -> Result<(), Failure> {
        let all = self.rows.keyspace_range();
        let head = self.rows.head_row_key();
        let mut start = Bytes::from(all.start.clone());
        loop {
            // Scan with values, so that they limit the page size. A transaction reads the rows that it deletes, and a
            // thousand long rows would exceed its deadline.
            let Page { rows, next } = self.keyspaces.scan(&start, &format!("limit={BATCH_ROWS}")).await?;
            let own = rows.into_iter().map(|(key, _)| key).filter(|key| all.contains(key) && *key != head);
            self.write(&Vec::from_iter(own.map(|key| (key, None)))).await?;
            let Some(next) = next.filter(|next| all.contains(next)) else { return Ok(()) };
            // A long key does not fit into a URL. A prefix of it works as well, because the preceding rows are deleted.
            start = next.slice(..next.len().min(START_BYTES_MAX));
        }
    }

    async fn commit(&self, steps: Vec<Step>) -> Result<(), Failure> {
        if self.keyspaces.commit(&steps.into_iter().fold(self.keyspace.unchanged(), Txn::then)).await? {
            return Ok(());
        }
        Err(Failure::NotNow(format!("another command has taken over the keyspace {}", self.keyspace.title())))
    }
}

/// Returns the steps of the next transaction, and the position after them. A long value is appended in pieces, because
/// its base64 form might not fit into a request body.
fn batch(changes: &[Change], Position { change: first, offset }: Position, bytes_max: usize) -> (Vec<Step>, Position) {
    if let (key, Some(value)) = &changes[first]
        && (offset > 0 || value.len() > bytes_max)
    {
        let end = value.len().min(offset + bytes_max);
        let piece = &value[offset..end];
        let step = if offset == 0 { Step::set(key, piece) } else { Step::append(key, piece) };
        let is_whole = end == value.len();
        return (
            vec![step],
            Position { change: first + usize::from(is_whole), offset: if is_whole { 0 } else { end } },
        );
    }
    let rows_max = if bytes_max > BATCH_BYTES_MIN { BATCH_ROWS } else { 1 };
    let mut steps = Vec::new();
    let mut bytes = 0;
    for (key, value) in changes[first..].iter().take(rows_max) {
        bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        if bytes > bytes_max && !steps.is_empty() {
            break;
        }
        steps.push(value.as_ref().map_or_else(|| Step::delete(key), |value| Step::set(key, value)));
    }
    let change = first + steps.len();
    (steps, Position { change, offset: 0 })
}

fn transaction(body: &[u8]) -> Request<'_> {
    Request { method: "POST", headers: &[ETCD_ROWS_HEADER], body, ..Request::get("/txn") }
}

fn accepted(response: Answer) -> Result<Bytes, Failure> {
    if response.status == 200 { Ok(response.body) } else { Err(failure_from_response(&response)) }
}

fn not_understood() -> Failure {
    Failure::Unknown("this build cannot read the answer of the node".into())
}
