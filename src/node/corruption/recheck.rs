//! Rereads the data files after a read error was recorded in the corruption marker file, to see whether the error was
//! transient.

use std::sync::Arc;

use matrixkv_core::engine::{BlockCheckResult, Engine};
use matrixkv_env::ReadFault;

use super::disk_state::DiskState;
use crate::{NodeError, context::Context};

/// The number of bytes that are read at a time.
const READ_CHUNK_BYTES: u64 = 1 << 20;

/// Rereads the data files after a failed read, and returns the first fault that still occurs: an I/O error or, if
/// `counts_wrong_bytes` is set, a checksum mismatch. The reads bypass the engines, which would fail permanently on an
/// error.
pub(super) async fn find_persistent_read_fault(
    context: &Context,
    disk_state: &DiskState,
    counts_wrong_bytes: bool,
) -> Result<Option<ReadFault>, NodeError> {
    for (name, engine) in disk_state.engines_with_file_names(&context.engine) {
        if let Some(fault) = recheck_file_blocks(context, engine, name, counts_wrong_bytes).await? {
            return Ok(Some(fault));
        }
        if engine.has_value_log() && !are_values_readable(context, name).await? {
            return Ok(Some(ReadFault::Unreadable));
        }
    }
    Ok(None)
}

async fn recheck_file_blocks(
    context: &Context,
    engine: &Engine,
    name: &str,
    counts_wrong_bytes: bool,
) -> Result<Option<ReadFault>, NodeError> {
    let mut offset = Some(0);
    while let Some(at) = offset {
        let engine = engine.clone();
        let disk = context.env.shared_disk();
        let path = context.config.dir_data.join(name);
        let read = context.env.offload(move || engine.verify_blocks(&*disk, &path, at, READ_CHUNK_BYTES));
        let BlockCheckResult { next_offset, first_read_error: fault } = read.await?;
        match fault.as_ref().and_then(ReadFault::from_error) {
            Some(ReadFault::WrongBytes) if !counts_wrong_bytes => {}
            Some(fault) => return Ok(Some(fault)),
            None => {}
        }
        offset = next_offset;
    }
    Ok(None)
}

/// Returns whether the value log of the engine `name` can be read without I/O errors. Wrong bytes are not checked,
/// because corrupt values are repaired individually and are no reason to keep the corruption marker file.
async fn are_values_readable(context: &Context, name: &str) -> Result<bool, NodeError> {
    let disk = context.env.disk();
    let path = context.config.dir_data.join(name).with_extension("values");
    let file = Arc::new(disk.open(&path).map_err(NodeError::from_disk_error)?);
    let length = file.len().map_err(NodeError::from_disk_error)?;
    for at in (0..length).step_by(READ_CHUNK_BYTES as usize) {
        let file = file.clone();
        let read = context
            .env
            .offload(move || file.read_at(at, &mut vec![0; READ_CHUNK_BYTES.min(length - at) as usize]))
            .await;
        // Count only I/O errors. A flush may have truncated the file in the meantime, which causes a different error.
        if read.is_err_and(|error| ReadFault::from_error(&error) == Some(ReadFault::Unreadable)) {
            return Ok(false);
        }
    }
    Ok(true)
}
