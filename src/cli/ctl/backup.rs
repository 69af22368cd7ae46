//! `ctl backup`: copies all keys into a folder, one shard after the other.
//!
//! Each shard's rows are those of one moment. The next file begins at the key where the last one ends, whatever shards
//! there are by then. So there is no gap and no overlap, though shards split and move meanwhile.

use std::{fs::File, path::Path, time::Duration};

use super::{End, file, parts, reason};
use crate::{
    cli::out::print_line,
    client::http::{Answer, Connection, ask_one},
    env::Env,
    http::export::{self, BYTES_MAX, Next, Page},
    types::Instant,
};

const MB: u64 = 1 << 20;
/// Pauses between two tries, and the number of tries for one shard.
const PAUSE: Duration = Duration::from_secs(1);
const TRIES: u32 = 60;
/// A store waits ten seconds for the next question.
const REST_MAX: Duration = Duration::from_secs(5);

/// Copies all keys into `folder`, at most `rate` megabytes a second.
pub(super) async fn backup<E: Env>(env: &E, nodes: &[String], folder: &Path, rate: Option<u64>) -> End {
    let copied = async {
        let mut backup = Backup::begin(env, nodes, folder, rate)?;
        let keeps = format!("The complete files stay in {}; the same command continues the backup", folder.display());
        backup.run().await.map_err(|why| format!("{why}. {keeps}"))
    };
    match copied.await {
        Ok(()) => End::Done,
        Err(why) => {
            eprintln!("matrixkv: {why}");
            End::NotDone
        }
    }
}

struct Backup<'a, E: Env> {
    env: &'a E,
    nodes: &'a [String],
    /// The number of the node that is asked.
    turn: usize,
    connection: Option<Connection>,
    folder: &'a Path,
    _lock: File,
    rate: Option<u64>,
    began: Instant,
    /// The next page may be read then.
    due: Instant,
    bytes: u64,
    rows: usize,
    files: usize,
    /// The beginning of the next file's keys.
    from: String,
}

impl<'a, E: Env> Backup<'a, E> {
    fn begin(env: &'a E, nodes: &'a [String], folder: &'a Path, rate: Option<u64>) -> Result<Self, String> {
        let _lock = parts::lock(folder)?;
        let parts = parts::read_all(folder)?;
        let from = parts.last().map_or_else(String::new, |part| part.end.clone());
        if !parts.is_empty() && from.is_empty() {
            return Err(format!("{} has a complete backup already; name another folder", folder.display()));
        }
        let (rows, files) = (parts.iter().map(|part| part.rows).sum(), parts.len());
        let (turn, connection, began) = (0, None, env.now());
        Ok(Backup { env, nodes, turn, connection, folder, _lock, rate, began, due: began, bytes: 0, rows, files, from })
    }

    async fn run(&mut self) -> Result<(), String> {
        let bar = file::spinner("copying");
        loop {
            let end = self.copy_shard().await?;
            self.files += 1;
            bar.set_message(format!("{} keys of {} shards are copied", self.rows, self.files));
            bar.tick();
            if end.is_empty() {
                break;
            }
            self.from = end;
        }
        bar.finish_and_clear();
        let (took, bytes) = (self.env.now().since(self.began), indicatif::BinaryBytes(self.bytes));
        print_line!(
            "{} keys of {} shards are in {} ({bytes} in {took:.1?})",
            self.rows,
            self.files,
            self.folder.display()
        );
        Ok(())
    }

    /// Copies the shard that has the key `from`, and gives the end of its keys.
    async fn copy_shard(&mut self) -> Result<String, String> {
        let mut tries = 0;
        loop {
            match self.try_shard().await {
                Ok(end) => return Ok(end),
                Err(Trouble::Disk(why)) => return Err(why),
                Err(Trouble::Nodes(why)) => {
                    tries += 1;
                    if tries == TRIES {
                        return Err(why);
                    }
                }
            }
            (self.turn, self.connection) = ((self.turn + 1) % self.nodes.len(), None);
            self.env.sleep(PAUSE).await;
        }
    }

    async fn try_shard(&mut self) -> Result<String, Trouble> {
        let disk = |error: std::io::Error| Trouble::Disk(error.to_string());
        let Page { rows, end, mut next, .. } = self.page(&self.from.clone(), None).await?;
        let mut writer = parts::Writer::new(self.folder, &self.from, &end).map_err(disk)?;
        writer.add(&rows).map_err(disk)?;
        while let Some(Next { from, view }) = next {
            let page = self.page(&from, Some(&view)).await?;
            writer.add(&page.rows).map_err(disk)?;
            next = page.next;
        }
        self.rows += writer.rows;
        writer.finish(self.folder, self.files + 1).map_err(disk)?;
        Ok(end)
    }

    /// Reads a page, and waits as long as the rate demands.
    async fn page(&mut self, from: &str, view: Option<&str>) -> Result<Page, Trouble> {
        let path = export::path(from, view, BYTES_MAX);
        let node = &self.nodes[self.turn];
        let page = match ask_one(self.env, &mut self.connection, node, "GET", &path, None, &[]).await {
            Ok(Answer { status: 200, body, .. }) => {
                serde_json::from_slice::<Page>(&body).map_err(|error| Trouble::Nodes(format!("not an answer: {error}")))
            }
            Ok(Answer { status, body, .. }) => Err(Trouble::Nodes(reason(status, &body))),
            Err(error) => Err(Trouble::Nodes(error.to_string())),
        }?;
        self.bytes += page.rows.len() as u64;
        if let Some(rate) = self.rate {
            let now = self.env.now();
            self.due = self.due.max(now) + Duration::from_secs_f64(page.rows.len() as f64 / (rate * MB) as f64);
            self.env.sleep(self.due.since(now).min(REST_MAX)).await;
        }
        Ok(page)
    }
}

/// Why a shard was not copied.
enum Trouble {
    /// The folder takes no more: another try would fail as well.
    Disk(String),
    /// Another try may do.
    Nodes(String),
}
