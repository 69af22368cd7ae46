//! Extracts the first key of a client request and its size in bytes, which are recorded in the node's [request
//! metrics](super::measure).

use bytes::Bytes;
use matrixkv_base::wire::{ExportedPage, Op, OpResult};

/// What the metrics record about a request: its first key, and the total bytes of its keys and values.
#[derive(Default)]
pub(super) struct RequestKeyAndSize(pub Bytes, pub usize);

impl RequestKeyAndSize {
    pub fn from_op(op: &Op) -> RequestKeyAndSize {
        let key = match op {
            Op::Read(read) => read.key.clone(),
            Op::Write(write) => write.key.clone(),
            _ => Bytes::copy_from_slice(op.key()),
        };
        RequestKeyAndSize(key, op.bytes())
    }
}

/// Returns the total size of the keys and values in `response`, in bytes.
pub(super) fn response_bytes(response: &OpResult) -> usize {
    match response {
        OpResult::Found(Some(found), _) => found.value.len(),
        OpResult::Rows { rows, .. } | OpResult::Exported(ExportedPage { rows, .. }) => {
            rows.iter().map(|(key, value)| key.len() + value.len()).sum()
        }
        _ => 0,
    }
}
