//! The key and size that are recorded when a request is [measured](super::measure).

use bytes::Bytes;

use crate::wire::{Answer, Exported, Op};

/// What the metrics record about a request: its first key, and the total bytes of its keys and values.
#[derive(Default)]
pub(super) struct Subject(pub Bytes, pub usize);

impl Subject {
    pub fn of(op: &Op) -> Subject {
        let key = match op {
            Op::Read(read) => read.key.clone(),
            Op::Write(write) => write.key.clone(),
            _ => Bytes::copy_from_slice(op.key()),
        };
        Subject(key, op.bytes())
    }
}

/// Returns the total size of the keys and values in `answer`, in bytes.
pub(super) fn answer_bytes(answer: &Answer) -> usize {
    match answer {
        Answer::Found(Some(found), _) => found.value.len(),
        Answer::Rows { rows, .. } | Answer::Exported(Exported { rows, .. }) => {
            rows.iter().map(|(key, value)| key.len() + value.len()).sum()
        }
        _ => 0,
    }
}
