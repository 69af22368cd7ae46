//! The node's script cache, and the commands that load and look up scripts.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use matrixkv_base::wire::KeyUse;
use matrixkv_node::{access::Caller, budget::semaphore};
use tokio::sync::Semaphore;

use super::{
    budget::ScriptBudget,
    convert::sha1_hex,
    sandbox::{self, Script},
};
use crate::{
    batch::{CommandBatch, CommandError},
    empty_key,
    error::InvalidCommand,
    name::CommandName,
    parse::{integer_argument, to_keyword},
    resp::Reply,
};

/// The maximum size of a script in bytes. Lua's compiler cannot be interrupted, and takes quadratic time on some
/// inputs.
const SCRIPT_SOURCE_BYTES_MAX: usize = 64 << 10;
/// The maximum number of scripts in one cache. A new script evicts the one with the lowest [`EvictionRank`].
const SCRIPTS_MAX: usize = 4096;
/// The maximum total size in bytes of the scripts in one cache.
const SCRIPT_CACHE_BYTES_MAX: usize = 4 << 20;
/// The maximum number of scripts that run concurrently. Each needs a thread, and memory.
const RUNNING_SCRIPTS_MAX: usize = 2;

/// A node's cached scripts, and the limit on concurrently running scripts.
pub struct Scripts {
    caches: Mutex<ScriptCaches>,
    threads: ScriptThreadLimiter,
}

/// Separate script caches for users with and without write permission, so that read-only users cannot evict everyone
/// else's scripts by loading many. Lookups search both caches.
#[derive(Default)]
struct ScriptCaches {
    for_writers: ScriptCache,
    for_read_only_users: ScriptCache,
}

/// A size-limited cache of script sources by SHA-1.
#[derive(Default)]
struct ScriptCache {
    by_sha: BTreeMap<String, (Bytes, EvictionRank)>,
    by_rank: BTreeMap<EvictionRank, String>,
    bytes: usize,
    lru_counter: u64,
}

/// The eviction priority of a cached script. The lowest rank is evicted first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EvictionRank {
    /// Whether a client has loaded the script with `SCRIPT LOAD`, or referred to it by its hash. Such scripts are
    /// evicted last, because their clients cannot reload them inside `MULTI` or a pipeline, whereas `EVAL` sends the
    /// source every time.
    is_referenced_by_sha: bool,
    last_use: u64,
}

/// Limits the number of scripts that run concurrently. Further scripts wait for a thread.
#[derive(Clone)]
pub struct ScriptThreadLimiter(Arc<Semaphore>);

/// An invocation of a script, with its keys and arguments.
#[derive(Clone)]
pub struct ScriptCall {
    pub script: Script,
    pub threads: ScriptThreadLimiter,
}

impl ScriptCall {
    /// Returns the declared keys with their kinds of access, possibly with duplicates.
    pub fn declared_key_uses(&self) -> impl Iterator<Item = (&Bytes, KeyUse)> {
        self.script.keys.iter().map(|key| (key, if self.script.may_write { KeyUse::UPDATE } else { KeyUse::READ }))
    }
}

impl ScriptThreadLimiter {
    /// Waits for a permit, and runs `work` on a thread outside the async runtime. The permit is held until `work`
    /// returns, even if the client has disconnected.
    pub async fn run<T: Send + 'static>(
        &self,
        batch: &CommandBatch,
        work: impl FnOnce(ScriptBudget) -> T + Send + 'static,
    ) -> Result<T, CommandError> {
        let run_with_permit = async {
            let permit = self.0.clone().acquire_owned().await.expect("the semaphore is never closed");
            let gateway = batch.gateway.clone();
            let rng = batch.gateway.env.rng();
            let work = move || {
                let _permit = permit;
                work(ScriptBudget::new(&gateway, rng))
            };
            Ok::<_, CommandError>(batch.gateway.env.offload(work).await)
        };
        batch.with_deadline(true, run_with_permit).await
    }
}

impl Default for Scripts {
    fn default() -> Scripts {
        Scripts {
            caches: Mutex::default(),
            threads: ScriptThreadLimiter(semaphore("running scripts", RUNNING_SCRIPTS_MAX)),
        }
    }
}

impl Scripts {
    fn caches(&self) -> MutexGuard<'_, ScriptCaches> {
        self.caches.lock().expect("lock poisoned")
    }

    /// Returns the number of cached scripts, and their total size in bytes.
    pub fn count_and_bytes(&self) -> (usize, usize) {
        let ScriptCaches { for_writers, for_read_only_users: for_readers } = &*self.caches();
        (for_writers.by_sha.len() + for_readers.by_sha.len(), for_writers.bytes + for_readers.bytes)
    }

    /// Parses `EVAL`, `EVALSHA` or one of their read-only variants, and loads or looks up the script. The inner error
    /// is the message for the client.
    pub async fn prepare_call(
        &self,
        name: CommandName,
        args: &[Bytes],
        batch: &CommandBatch,
    ) -> Result<Result<ScriptCall, InvalidCommand>, CommandError> {
        let (keys, rest) = match split_keys_from_args(&args[1], &args[2..]) {
            Ok(split) => split,
            Err(reason) => return Ok(Err(reason)),
        };
        let found = match name {
            CommandName::Eval | CommandName::EvalRo => {
                self.load(&args[0], false, batch).await?.map(|sha| (sha, args[0].clone()))
            }
            _ => self.find(&args[0]).ok_or_else(|| "NOSCRIPT No matching script. Please use EVAL.".into()),
        };
        let may_write = matches!(name, CommandName::Eval | CommandName::EvalSha);
        Ok(found.map(|(sha, source)| ScriptCall {
            script: Script {
                sha,
                source,
                keys: keys.iter().map(empty_key::to_stored_key).collect(),
                args: rest.to_vec(),
                may_write,
            },
            threads: self.threads.clone(),
        }))
    }

    /// Handles `SCRIPT LOAD`, `SCRIPT EXISTS` and `SCRIPT FLUSH`.
    pub async fn handle_script_command(&self, args: &[Bytes], batch: &CommandBatch) -> Result<Reply, CommandError> {
        let is_mode = |mode: &Bytes| matches!(&to_keyword(mode)[..], "SYNC" | "ASYNC");
        Ok(match (&to_keyword(&args[0])[..], &args[1..]) {
            ("LOAD", [source]) => self.load(source, true, batch).await?.map_or_else(Reply::from, Reply::text),
            ("EXISTS", shas) => {
                Reply::List(shas.iter().map(|sha| Reply::Number(self.find(sha).is_some().into())).collect())
            }
            (_, modes @ ([] | [_])) if modes.iter().all(is_mode) => {
                batch.gateway.caller().require_write_access()?;
                *self.caches() = ScriptCaches::default();
                Reply::OK
            }
            _ => Reply::Error("ERR SCRIPT FLUSH only support SYNC|ASYNC option".into()),
        })
    }

    fn find(&self, sha: &Bytes) -> Option<(String, Bytes)> {
        let sha = to_keyword(sha).to_ascii_lowercase();
        let mut caches = self.caches();
        let source = caches.for_writers.touch(&sha, true).or_else(|| caches.for_read_only_users.touch(&sha, true));
        source.map(|source| (sha, source))
    }

    /// Compiles a script, caches it, and returns its SHA-1. The inner error is the message for the client.
    async fn load(
        &self,
        source: &Bytes,
        is_used_by_hash: bool,
        batch: &CommandBatch,
    ) -> Result<Result<String, InvalidCommand>, CommandError> {
        if source.len() > SCRIPT_SOURCE_BYTES_MAX {
            let text = format!("ERR script: {} bytes; the maximum is {SCRIPT_SOURCE_BYTES_MAX}", source.len());
            return Ok(Err(InvalidCommand::Other(text)));
        }
        let sha = sha1_hex(source);
        // Compare the sources too, since SHA-1 hashes can collide. The script that was cached first keeps the hash.
        if self.caches().for_caller(batch.gateway.caller()).touch(&sha, is_used_by_hash).as_ref() == Some(source) {
            return Ok(Ok(sha));
        }
        let text = source.clone();
        let compiled = self.threads.run(batch, move |budget| sandbox::compile(&text, &budget)).await?;
        Ok(compiled.map(|()| {
            self.caches().for_caller(batch.gateway.caller()).add(&sha, source, is_used_by_hash);
            sha
        }))
    }
}

impl ScriptCaches {
    /// Returns the cache that stores the scripts of `caller`.
    fn for_caller(&mut self, caller: &Caller) -> &mut ScriptCache {
        if caller.is_read_only() { &mut self.for_read_only_users } else { &mut self.for_writers }
    }
}

impl ScriptCache {
    /// Returns the source of a cached script, and marks the script as recently used. Once `is_referenced_by_sha` has
    /// been set, the script is evicted only after those that clients send in full with `EVAL`.
    fn touch(&mut self, sha: &str, is_used_by_hash: bool) -> Option<Bytes> {
        let (source, rank) = self.by_sha.get_mut(sha)?;
        let sha = self.by_rank.remove(rank).expect("each script has a rank");
        self.lru_counter += 1;
        *rank = EvictionRank {
            is_referenced_by_sha: rank.is_referenced_by_sha || is_used_by_hash,
            last_use: self.lru_counter,
        };
        self.by_rank.insert(*rank, sha);
        Some(source.clone())
    }

    fn add(&mut self, sha: &str, source: &Bytes, is_used_by_hash: bool) {
        if self.touch(sha, is_used_by_hash).is_some() {
            return;
        }
        self.bytes += source.len();
        while (self.by_sha.len() >= SCRIPTS_MAX || self.bytes > SCRIPT_CACHE_BYTES_MAX)
            && let Some((_, lowest)) = self.by_rank.pop_first()
        {
            self.bytes -= self.by_sha.remove(&lowest).map_or(0, |(source, _)| source.len());
        }
        self.lru_counter += 1;
        let rank = EvictionRank { is_referenced_by_sha: is_used_by_hash, last_use: self.lru_counter };
        self.by_sha.insert(sha.to_owned(), (source.clone(), rank));
        self.by_rank.insert(rank, sha.to_owned());
    }
}

/// Splits the arguments of a script into its `count` keys and the remaining arguments.
fn split_keys_from_args<'a>(count: &Bytes, args: &'a [Bytes]) -> Result<(&'a [Bytes], &'a [Bytes]), InvalidCommand> {
    let count = usize::try_from(integer_argument(count)?).map_err(|_| "ERR Number of keys can't be negative")?;
    args.split_at_checked(count).ok_or_else(|| "ERR Number of keys can't be greater than number of args".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_script_is_evicted() {
        let mut cache = ScriptCache::default();
        (0..=SCRIPTS_MAX).for_each(|number| cache.add(&number.to_string(), &"return".into(), true));
        assert_eq!((cache.by_sha.len(), cache.by_sha.contains_key("0")), (SCRIPTS_MAX, false));
        let long = Bytes::from(vec![b' '; SCRIPT_SOURCE_BYTES_MAX]);
        (0..100).for_each(|number| cache.add(&format!("long {number}"), &long, true));
        assert_eq!(
            (cache.bytes, cache.by_rank.len()),
            (SCRIPT_CACHE_BYTES_MAX, SCRIPT_CACHE_BYTES_MAX / SCRIPT_SOURCE_BYTES_MAX)
        );
    }

    #[test]
    fn loaded_script_outlives_eval_scripts_and_unused_scripts() {
        let mut cache = ScriptCache::default();
        let source = Bytes::from("return");
        cache.add("loaded", &source, true);
        (0..2 * SCRIPTS_MAX).for_each(|number| cache.add(&format!("evaluated {number}"), &source, false));
        for number in 0..2 * SCRIPTS_MAX {
            assert!(cache.touch("loaded", true).is_some(), "it is gone after {number} other loads");
            cache.add(&format!("loaded {number}"), &source, true);
        }
    }
}
