//! Validates transactions by etcd's rules. These checks do not depend on the contents of the keyspace.

use std::collections::BTreeSet;

use crate::format::{
    Status,
    proto::{COMPARE_RESULTS, COMPARE_TARGETS, Op, RequestOp, SORT_ORDERS, SORT_TARGETS, TxnRequest},
    schema::{WireValue, next_field},
};

/// etcd's default limit for the number of compares, or of operations in a branch. A nested transaction gets whatever
/// its parent leaves unused.
const TXN_OPS_MAX: usize = 128;
/// The maximum total number of compares and operations, at all nesting levels. An item of two bytes on the wire takes
/// hundreds in memory.
const TOTAL_COMPARES_AND_OPS_MAX: usize = 8192;
/// The maximum nesting depth of transactions, including the outermost one.
const TXN_NESTING_DEPTH_MAX: usize = 32;

/// Rejects an encoded transaction that would take too much memory once decoded.
pub(crate) fn check_size(message: &[u8]) -> Result<(), Status> {
    count_items(message, 1, &mut 0)
}

fn count_items(mut txn: &[u8], depth: usize, items: &mut usize) -> Result<(), Status> {
    const COMPARE_FIELD: u32 = 1;
    const NESTED_TXN_FIELD: u32 = 4;
    // Reject malformed bytes here instead of leaving them to the decoder. The decoder would skip a protobuf group, and
    // then decode the items after it, which this function has not counted.
    let malformed = || Status::invalid("the transaction is malformed");
    if depth > TXN_NESTING_DEPTH_MAX {
        return Err(Status::TOO_MANY_OPS);
    }
    while !txn.is_empty() {
        let (number, value) = next_field(&mut txn).ok_or_else(malformed)?;
        *items += 1;
        if *items > TOTAL_COMPARES_AND_OPS_MAX {
            return Err(Status::TOO_MANY_OPS);
        }
        let WireValue::Bytes(mut op) = value else { continue };
        while number != COMPARE_FIELD && number <= 3 && !op.is_empty() {
            if let (NESTED_TXN_FIELD, WireValue::Bytes(nested)) = next_field(&mut op).ok_or_else(malformed)? {
                count_items(nested, depth + 1, items)?;
            }
        }
    }
    Ok(())
}

/// Validates a decoded transaction. `key_bytes_max` is the maximum length of a key.
pub(crate) fn validate_txn(txn: &TxnRequest, key_bytes_max: usize) -> Result<(), Status> {
    validate_compares_and_ops(txn, TXN_OPS_MAX, key_bytes_max)?;
    collect_writes(&txn.success)?;
    collect_writes(&txn.failure).map(drop)
}

fn is_valid_enum(names: &[&str], value: i32) -> bool {
    usize::try_from(value).is_ok_and(|value| value < names.len())
}

fn validate_compares_and_ops(txn: &TxnRequest, list_max: usize, key_bytes_max: usize) -> Result<(), Status> {
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let nested_max = list_max.checked_sub(longest).ok_or(Status::TOO_MANY_OPS)?;
    // Allow the bounds of a range to be one byte longer than a key, because clients continue a paginated read at the
    // last key with a zero byte appended.
    let check_key = |key: &[u8], range_end: &[u8]| match key.len().max(range_end.len()) {
        _ if key.is_empty() => Err(Status::EMPTY_KEY),
        bytes if bytes > key_bytes_max + usize::from(!range_end.is_empty()) => Err(Status::invalid(format_args!(
            "a key of {bytes} bytes exceeds the limit of {key_bytes_max} (limits.key-bytes-max)"
        ))),
        _ => Ok(()),
    };
    for compare in &txn.compare {
        check_key(&compare.key, &compare.range_end)?;
        if !is_valid_enum(COMPARE_RESULTS, compare.result) || !is_valid_enum(COMPARE_TARGETS, compare.target) {
            return Err(Status::invalid("a compare has an unknown result or target"));
        }
    }
    for op in txn.success.iter().chain(&txn.failure) {
        // etcd reports "key not found" for an empty operation.
        match op.op().ok_or(Status::KEY_NOT_FOUND)? {
            Op::Range(range) => {
                check_key(&range.key, &range.range_end)?;
                if !is_valid_enum(SORT_ORDERS, range.sort_order) || !is_valid_enum(SORT_TARGETS, range.sort_target) {
                    return Err(Status::INVALID_SORT);
                }
            }
            Op::Put(put) => {
                check_key(&put.key, &[])?;
                if put.ignore_value && !put.value.is_empty() {
                    return Err(Status::VALUE_PROVIDED);
                }
                if put.ignore_lease && put.lease != 0 {
                    return Err(Status::LEASE_PROVIDED);
                }
            }
            Op::Delete(delete) => check_key(&delete.key, &delete.range_end)?,
            Op::Txn(nested) => validate_compares_and_ops(nested, nested_max, key_bytes_max)?,
        }
    }
    Ok(())
}

/// The keys that a branch may put, and the ranges that it may delete.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<(&'a [u8], &'a [u8])>,
}

impl<'a> WriteSet<'a> {
    fn put(&mut self, key: &'a [u8]) -> Result<(), Status> {
        // As in etcd, an open-ended deletion (a `range_end` of one zero byte) conflicts with no put.
        let has =
            |(start, end): &(&[u8], &[u8])| if end.is_empty() { key == *start } else { *start <= key && key < *end };
        if self.deletes.iter().any(has) || !self.puts.insert(key) { Err(Status::DUPLICATE_KEY) } else { Ok(()) }
    }
}

/// Returns the writes of `branch`, and rejects it if it may put a key twice, or both put and delete it. The order of
/// the checks matches etcd's, because it affects the result in some cases.
fn collect_writes(branch: &[RequestOp]) -> Result<WriteSet<'_>, Status> {
    let mut all = WriteSet::default();
    for delete in branch.iter().filter_map(|op| op.request_delete_range.as_ref()) {
        all.deletes.push((&delete.key, &delete.range_end));
    }
    for nested in branch.iter().filter_map(|op| op.request_txn.as_ref()) {
        let success = collect_writes(&nested.success)?;
        let failure = collect_writes(&nested.failure)?;
        success.puts.union(&failure.puts).try_for_each(|key| all.put(key))?;
        all.deletes.extend(success.deletes.into_iter().chain(failure.deletes));
    }
    branch.iter().filter_map(|op| op.request_put.as_ref()).try_for_each(|put| all.put(&put.key))?;
    Ok(all)
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn transactions_nest_32_deep() {
        let wrap = |txn| TxnRequest {
            success: vec![RequestOp { request_txn: Some(txn), ..RequestOp::default() }],
            ..TxnRequest::default()
        };
        let nested = |levels| (1..levels).fold(TxnRequest::default(), |txn, _| wrap(txn)).encode_to_vec();
        assert!(check_size(&nested(32)).is_ok());
        assert!(check_size(&nested(33)).is_err());
    }
}
