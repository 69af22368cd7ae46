//! Writes pairs through all nodes, many at once: `ctl load` those of a file, `ctl restore` those of a backup.
//!
//! No other client writes these keys, so a write with an unknown outcome may be repeated: the value is the same.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use indicatif::ProgressBar;

use super::{End, file, reason};
use crate::{
    cli::out::print_line,
    client::http::{Answer, Connection, RequestError, ask_one},
    env::Env,
    http::kv,
    types::Instant,
};

/// The first pause before a key is tried again. It doubles up to a second.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Refusals that are shown.
const SHOWN: usize = 20;

/// How a load went.
#[derive(Default)]
pub(super) struct Sums {
    done: u64,
    /// Tries that did not happen, and were repeated.
    tried_again: u64,
    /// Writes with an unknown outcome, which were repeated.
    repeated: u64,
    refused: Vec<String>,
}

enum Try {
    Done,
    Again,
    Unknown,
    Never(String),
}

pub(super) async fn load<E: Env>(env: &E, nodes: &[String], path: &Path, tries: Tries) -> End {
    let pairs = match file::read(path) {
        Ok(pairs) => pairs,
        Err(error) => {
            eprintln!("matrixkv: {error}");
            return End::NotDone;
        }
    };
    let total = pairs.len();
    let (bar, began) = (file::bar(total, "loading"), env.now());
    let sums = Arc::default();
    write_all(env, nodes, pairs, tries, &sums, &bar).await;
    bar.finish_and_clear();
    report(&sums, total, env.now().since(began))
}

/// How hard a load tries.
#[derive(Clone, Copy)]
pub(super) struct Tries {
    /// Requests at once.
    in_flight: usize,
    /// The time after which a key is given up.
    give_up: Duration,
}

impl Tries {
    /// From the options of the command line.
    pub fn new(in_flight: u64, give_up_seconds: u64) -> Tries {
        Tries { in_flight: in_flight as usize, give_up: Duration::from_secs(give_up_seconds) }
    }
}

/// Writes all pairs, and adds to `sums` how that went.
pub(super) async fn write_all<E: Env>(
    env: &E,
    nodes: &[String],
    pairs: BTreeMap<Vec<u8>, Vec<u8>>,
    Tries { in_flight, give_up }: Tries,
    sums: &Arc<Mutex<Sums>>,
    bar: &ProgressBar,
) {
    let total = pairs.len();
    let work = Arc::new(Mutex::new(pairs.into_iter()));
    let (done, mut finished) = tokio::sync::mpsc::channel::<()>(1);
    for worker in 0..in_flight.min(total.max(1)) {
        let (env, nodes, work, sums) = (env.clone(), nodes.to_vec(), work.clone(), sums.clone());
        let (bar, done) = (bar.clone(), done.clone());
        env.clone().spawn("load", async move {
            let mut writer = Writer { env, connections: nodes.iter().map(|_| None).collect(), nodes, turn: worker };
            loop {
                let next = work.lock().expect("no holder panics").next();
                let Some((key, value)) = next else { break };
                writer.write(&key, &value, give_up, &sums).await;
                bar.inc(1);
            }
            drop(done);
        });
    }
    drop(done);
    // Resolves when every worker has dropped its end.
    let _ = finished.recv().await;
}

struct Writer<E: Env> {
    env: E,
    nodes: Vec<String>,
    connections: Vec<Option<Connection>>,
    turn: usize,
}

impl Sums {
    /// Counts a try. True if it was the last one of its key.
    fn count(&mut self, key: &str, tried: Try, is_late: bool) -> bool {
        match tried {
            Try::Done => self.done += 1,
            Try::Never(why) => self.refused.push(format!("{key:?}: {why}")),
            Try::Again | Try::Unknown if is_late => self.refused.push(format!("{key:?}: given up")),
            Try::Again => {
                self.tried_again += 1;
                return false;
            }
            Try::Unknown => {
                self.repeated += 1;
                return false;
            }
        }
        true
    }
}

impl<E: Env> Writer<E> {
    async fn write(&mut self, key: &[u8], value: &[u8], give_up: Duration, sums: &Mutex<Sums>) {
        let deadline: Instant = self.env.now() + give_up;
        let name = String::from_utf8_lossy(key);
        let request = match (str::from_utf8(key), str::from_utf8(value)) {
            (Ok(key), Ok(value)) => {
                ("POST", "/set".into(), serde_json::json!({ "key": key, "value": value }).to_string().into_bytes())
            }
            // JSON cannot carry these.
            _ => ("PUT", kv::path(key), value.to_vec()),
        };
        let mut pause = PAUSE;
        loop {
            let tried = self.try_once(&request).await;
            let is_late = self.env.now() >= deadline;
            if sums.lock().expect("no holder panics").count(&name, tried, is_late) {
                return;
            }
            self.env.sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    async fn try_once(&mut self, (method, path, body): &(&str, String, Vec<u8>)) -> Try {
        self.turn = (self.turn + 1) % self.nodes.len();
        let (node, connection) = (&self.nodes[self.turn], &mut self.connections[self.turn]);
        match ask_one(&self.env, connection, node, method, path, None, body).await {
            Ok(Answer { status: 200, .. }) => Try::Done,
            Ok(Answer { status: 503, .. }) | Err(RequestError::NotSent(_)) => Try::Again,
            Ok(Answer { status: 504, .. }) | Err(RequestError::Lost(_)) => Try::Unknown,
            Ok(Answer { status, body, .. }) => Try::Never(reason(status, &body)),
        }
    }
}

/// Whether a key was refused for good or given up.
pub(super) fn has_refused(sums: &Mutex<Sums>) -> bool {
    !sums.lock().expect("no holder panics").refused.is_empty()
}

/// Says how the load of `total` keys went.
pub(super) fn report(sums: &Mutex<Sums>, total: usize, took: Duration) -> End {
    let sums = sums.lock().expect("no holder panics");
    let rate = sums.done as f64 / took.as_secs_f64().max(0.001);
    print_line!(
        "{} of {total} keys are in after {took:.1?} ({rate:.0} a second); refused for good {}, tried again {}, repeated \
         after an unknown outcome {}",
        sums.done,
        sums.refused.len(),
        sums.tried_again,
        sums.repeated
    );
    sums.refused.iter().take(SHOWN).for_each(|why| eprintln!("  {why}"));
    if sums.done == total as u64 { End::Done } else { End::NotDone }
}
