//! The mark of a folder whose node has met a bad page, and the check whether it still holds.

use std::sync::Arc;

use super::{NodeError, parts::Parts};
use crate::{
    engine::{Blocks, Engine, ZEROED},
    env::{DAMAGED, Disk, Env, File, ReadFault},
};

/// A read error counts as lasting when so many runs of the node, or so many checks of its files, have met one.
pub(super) const TRIES: usize = 3;
/// Errors that a mark keeps.
const ERRORS_MAX: usize = 256;
/// Bytes that a check reads at once.
const STEP_BYTES: u64 = 1 << 20;

/// The content of `store.damaged`: the errors that have ended runs of the node, a line each, the last one first.
/// Releases up to 0.1.3 write and read these lines too, so their kinds are known only by their texts.
#[derive(Clone, Debug, Default)]
pub(super) struct Mark(String);

impl Mark {
    pub fn new(text: String) -> Mark {
        Mark(text)
    }

    pub fn text(&self) -> &str {
        &self.0
    }

    /// The last error. On a full disk the mark may have no text.
    pub fn why(&self) -> &str {
        self.0.lines().next().unwrap_or(DAMAGED)
    }

    /// This mark after one more run that has ended with `why`.
    pub fn with(&self, why: &str) -> Mark {
        // Repeats count as runs, but must not push the errors of other shards out.
        let (same, others): (Vec<_>, Vec<_>) =
            std::iter::once(why).chain(self.0.lines()).partition(|line| *line == why);
        Mark(Vec::from_iter(same.into_iter().take(TRIES).chain(others).take(ERRORS_MAX)).join("\n"))
    }

    pub fn runs(&self) -> usize {
        self.0.lines().count()
    }

    /// Whether a run has met wrong bytes, and not only errors of the system.
    fn has_proof(&self) -> bool {
        self.0.is_empty() || self.0.lines().any(|line| !line.contains("(os error "))
    }

    /// Whether the replicas that have met the errors must stop applying. Not after a single read error: it may have
    /// come to all replicas of a shard, and then none would serve.
    pub fn needs_witnesses(&self) -> bool {
        self.has_proof() || self.runs() > 1
    }

    /// Reads all files again, past the engines, which an error would end. Gives the fault that is still there.
    pub async fn check<E: Env>(&self, parts: &Parts<E>) -> Result<Option<ReadFault>, NodeError> {
        if self.0.contains(ZEROED) {
            return Ok(Some(ReadFault::WrongBytes));
        }
        for (name, engine) in parts.disk_state.engines(&parts.engine) {
            if let Some(fault) = self.check_blocks(parts, engine, name).await? {
                return Ok(Some(fault));
            }
            if engine.is_format_raised() && !are_values_readable(parts, name).await? {
                return Ok(Some(ReadFault::Unreadable));
            }
        }
        Ok(None)
    }

    async fn check_blocks<E: Env>(
        &self,
        parts: &Parts<E>,
        engine: &Engine,
        name: &str,
    ) -> Result<Option<ReadFault>, NodeError> {
        let mut offset = Some(0);
        while let Some(at) = offset {
            let (engine, disk, path) = (engine.clone(), parts.env.disk().clone(), parts.config.dir_data.join(name));
            let read = parts.env.disk().offload(move || engine.read_blocks(&disk, &path, at, STEP_BYTES));
            let Blocks { next, fault } = read.await?;
            match fault.as_ref().and_then(ReadFault::of) {
                // A run that ends in a flush leaves free blocks without their checksums.
                Some(ReadFault::WrongBytes) if !self.has_proof() => {}
                Some(fault) => return Ok(Some(fault)),
                None => {}
            }
            offset = next;
        }
        Ok(None)
    }
}

/// Wrong values need no mark, since they are repaired one by one.
async fn are_values_readable<E: Env>(parts: &Parts<E>, name: &str) -> Result<bool, NodeError> {
    let (disk, path) = (parts.env.disk(), parts.config.dir_data.join(name).with_extension("values"));
    let file = Arc::new(disk.open(&path).map_err(NodeError::disk)?);
    let length = file.len().map_err(NodeError::disk)?;
    for at in (0..length).step_by(STEP_BYTES as usize) {
        let file = file.clone();
        let read = disk.offload(move || file.read_at(at, &mut vec![0; STEP_BYTES.min(length - at) as usize])).await;
        // A flush may have shortened the file since, which is another fault.
        if read.is_err_and(|error| ReadFault::of(&error) == Some(ReadFault::Unreadable)) {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_read_error_makes_no_witness_and_wrong_bytes_do() {
        // As release 0.1.3 writes them.
        let error =
            "cannot read store.redb: Input/output error (os error 5): the disk is damaged, in a turn of shard-2";
        let wrong = "block 7 of the file is not what was written there: the disk is damaged";
        let once = Mark::default().with(error);
        assert!(!once.needs_witnesses() && once.with(error).needs_witnesses() && !once.with(error).has_proof());
        assert!(Mark::default().with(wrong).needs_witnesses() && once.with(wrong).has_proof());
        let often = (0..1000).fold(once, |mark, _| mark.with(wrong));
        assert_eq!((often.runs(), often.why()), (TRIES + 1, wrong));
    }
}
