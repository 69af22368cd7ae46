//! Reads the sentences that stand for a type, because released nodes and files have nothing else. The fixtures below
//! are their texts, which must stay byte for byte. No other module of the server decides by a sentence.

use crate::{
    api::status::Problem, engine::ZEROED, env::ReadFault, folder_life::FileFault, health::code_by_words, store::BLAME,
    types::ShardId, wire::ProblemCode,
};

/// Stands in the text of each error of the system.
const OS_ERROR: &str = "(os error ";

/// An error of this run, as a line of the file `store.damaged` that each release reads as this `fault`.
pub(crate) fn file_fault(fault: ReadFault, why: &str) -> FileFault {
    let found = parse_file_fault(why);
    if fault == ReadFault::WrongBytes || found.fault == ReadFault::Unreadable {
        return found;
    }
    // In front, since the shard must stay at the end.
    parse_file_fault(&format!("{OS_ERROR}possible) {why}"))
}

pub(crate) fn parse_file_fault(line: &str) -> FileFault {
    FileFault {
        line: line.to_owned(),
        fault: if line.contains(OS_ERROR) { ReadFault::Unreadable } else { ReadFault::WrongBytes },
        is_zeroed: line.contains(ZEROED),
        shard: line.rsplit_once(BLAME).and_then(|(_, shard)| shard.parse().ok()).map(ShardId),
    }
}

impl Problem {
    /// Whether it has this code. A node before 0.1.5 sends none.
    pub fn is(&self, code: ProblemCode) -> bool {
        if self.code.is_empty() {
            code_by_words(&self.what, &self.remedy) == code
        } else {
            self.code == <&str>::from(code)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sentences_of_releases_are_read_and_written() {
        let fields = |line| {
            let FileFault { fault, is_zeroed, shard, .. } = parse_file_fault(line);
            (fault, is_zeroed, shard)
        };
        let error =
            "cannot read store.redb: Input/output error (os error 5): the disk is damaged, in a turn of shard-2";
        assert_eq!(fields(error), (ReadFault::Unreadable, false, Some(ShardId(2))));
        assert_eq!(
            fields("block 7 of the file has only zeros: the disk is damaged"),
            (ReadFault::WrongBytes, true, None)
        );
    }

    /// A read error makes a value count as damaged too, and the text of that error does not name the system's.
    #[test]
    fn a_damaged_value_is_no_proof_after_a_restart_either() {
        let written = file_fault(ReadFault::Unreadable, "a value is damaged, in a turn of shard-2");
        let read = parse_file_fault(&written.line);
        assert_eq!((read.fault, read.shard), (ReadFault::Unreadable, Some(ShardId(2))));
    }
}
