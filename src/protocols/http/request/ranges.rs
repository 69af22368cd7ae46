//! The headers `Range` and `If-Range`, with which a client reads part of a value.

use std::ops::Range;

use http::{HeaderMap, header};

/// Returns the byte range that a request selects from a value with the given ETag and length. The range is empty if it
/// lies outside the value. `None` means the whole value, which RFC 9110 allows as the response to multiple ranges or a
/// malformed one.
pub fn requested_range(headers: &HeaderMap, etag: &str, length: usize) -> Option<Range<usize>> {
    let mut lines = headers.get_all(header::RANGE).iter();
    let (unit, range) = lines.next()?.to_str().ok()?.split_once('=')?;
    let is_current = headers.get_all(header::IF_RANGE).iter().all(|known| known == etag);
    if !unit.eq_ignore_ascii_case("bytes") || lines.next().is_some() || !is_current || length == 0 {
        return None;
    }
    match range.trim().split_once('-')? {
        ("", count) => Some(length.saturating_sub(parse_saturating_number(count)?)..length),
        (first, "") => Some(parse_saturating_number(first)?..length),
        (first, last) => {
            let first = parse_saturating_number(first)?;
            let last = parse_saturating_number(last)?;
            (first <= last).then(|| first..last.saturating_add(1).min(length))
        }
    }
}

fn parse_saturating_number(digits: &str) -> Option<usize> {
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| digits.parse().unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range_of_ten_bytes(range: &str, known: Option<&str>) -> Option<Range<usize>> {
        let lines = [(header::RANGE, range)].into_iter().chain(known.map(|known| (header::IF_RANGE, known)));
        requested_range(&lines.map(|(name, line)| (name, line.parse().unwrap())).collect(), "\"7\"", 10)
    }

    #[test]
    fn one_range_of_bytes_is_served() {
        for (range, bytes) in
            [("2-3", 2..4), ("2-", 2..10), ("-3", 7..10), ("-30", 0..10), ("9-99999999999999999999999", 9..10)]
        {
            assert_eq!(range_of_ten_bytes(&format!("bytes={range}"), None), Some(bytes));
        }
        for outside in ["bytes=10-", "bytes=10-20", "bytes=-0", "bytes=99999999999999999999999-"] {
            assert!(range_of_ten_bytes(outside, None).unwrap().is_empty(), "{outside}");
        }
        for whole in ["bytes=3-2", "bytes=0-1,4-5", "bytes=-", "bytes=+1-2", "lines=1-2", "1-2"] {
            assert_eq!(range_of_ten_bytes(whole, None), None, "{whole}");
        }
    }

    #[test]
    fn if_range_mismatch_returns_the_whole_value() {
        assert_eq!(range_of_ten_bytes("bytes=2-3", Some("\"7\"")), Some(2..4));
        for other in ["\"6\"", "W/\"7\"", "Sat, 29 Oct 1994 19:43:31 GMT"] {
            assert_eq!(range_of_ten_bytes("bytes=2-3", Some(other)), None, "{other}");
        }
    }
}
