//! Conditional requests: the headers `If-Match` and `If-None-Match`. The `ETag` of a value is its version in quotes.

use std::collections::BTreeSet;

use http::{HeaderMap, HeaderName, StatusCode, header};
use matrixkv_base::wire::When;

use crate::error::ApiError;

/// A condition that never holds, because no key has this version. A write with it only discovers the key's current
/// version.
const NEVER_MATCHES: When = When::Version(u64::MAX);

/// The parsed value of an `If-Match` or `If-None-Match` header.
#[derive(Debug, PartialEq, Eq)]
enum EtagList {
    /// `*`, which matches any existing value.
    Any,
    /// The listed versions. ETags that cannot match any version are omitted.
    Versions(BTreeSet<u64>),
}

/// The `If-Match` and `If-None-Match` conditions of a request.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    if_match: Option<EtagList>,
    if_none_match: Option<EtagList>,
}

impl Conditions {
    /// Parses the conditions of a read. A malformed `If-None-Match` is ignored, because the full response is always
    /// correct.
    pub fn for_read(headers: &HeaderMap) -> Result<Conditions, ApiError> {
        let if_match = EtagList::from_header(headers, &header::IF_MATCH)?;
        Ok(Conditions {
            if_match,
            if_none_match: EtagList::from_header(headers, &header::IF_NONE_MATCH).unwrap_or_default(),
        })
    }

    /// Parses the conditions of a write, and rejects any that are malformed, contradictory or based on dates.
    pub fn for_write(headers: &HeaderMap) -> Result<Conditions, ApiError> {
        match (
            EtagList::from_header(headers, &header::IF_MATCH)?,
            EtagList::from_header(headers, &header::IF_NONE_MATCH)?,
        ) {
            (Some(_), Some(EtagList::Any)) => {
                Err(ApiError::bad_request("", "if-match and if-none-match exclude each other"))
            }
            (None, _) if headers.contains_key(header::IF_UNMODIFIED_SINCE) => Err(ApiError::bad_request(
                "",
                "if-unmodified-since: keys have no dates; use if-match with an ETag instead",
            )),
            (if_match, if_none_match) => Ok(Conditions { if_match, if_none_match }),
        }
    }

    /// Returns whether one write with [`Self::initial_write_condition`] is always enough to evaluate these conditions.
    /// A list of several ETags, for example, may need a retry.
    pub fn can_check_in_one_write(&self) -> bool {
        match (&self.if_match, &self.if_none_match) {
            (None, None | Some(EtagList::Any)) | (Some(EtagList::Any), None) => true,
            (Some(EtagList::Versions(versions)), _) => versions.len() <= 1,
            _ => false,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.if_match.is_none() && self.if_none_match.is_none()
    }

    /// Evaluates the conditions against a key's `version`, which is `None` for a missing key. Returns the 304 or 412
    /// status to send instead of the value, or `None` if the conditions hold.
    pub fn failure_status(&self, version: Option<u64>) -> Option<StatusCode> {
        self.precondition_failure_status(|tags| match tags {
            EtagList::Any => version.is_some(),
            EtagList::Versions(versions) => version.is_some_and(|version| versions.contains(&version)),
        })
    }

    /// Evaluates the conditions for a route that has no `ETag`. Returns the 304 or 412 status to send instead of its
    /// response, if any.
    pub fn failure_status_without_etag(&self) -> Option<StatusCode> {
        self.precondition_failure_status(|tags| *tags == EtagList::Any)
    }

    fn precondition_failure_status(&self, matches: impl Fn(&EtagList) -> bool) -> Option<StatusCode> {
        if !self.if_match.as_ref().is_none_or(&matches) {
            return Some(StatusCode::PRECONDITION_FAILED);
        }
        self.if_none_match.as_ref().is_some_and(matches).then_some(StatusCode::NOT_MODIFIED)
    }

    /// Converts the request's `If-Match` and `If-None-Match` headers into the condition that the shard checks in the
    /// first attempt at the write. A shard can compare the key with only one version, while a header may list several.
    /// The result may therefore be stricter than the headers, but whenever it holds, they hold too.
    pub fn initial_write_condition(&self) -> When {
        match (&self.if_match, &self.if_none_match) {
            (None, None) => When::Always,
            (None, Some(_)) => When::Absent,
            (Some(EtagList::Any), None) => When::Present,
            (Some(EtagList::Any), Some(_)) => NEVER_MATCHES,
            (Some(EtagList::Versions(versions)), _) => {
                let newest = versions.iter().rfind(|version| self.failure_status(Some(**version)).is_none());
                newest.map_or(NEVER_MATCHES, |version| When::Version(*version))
            }
        }
    }

    /// Returns the shard-level condition for the next attempt, after one failed and found the key at `version`. Returns
    /// `None` if the request's conditions do not hold at that version.
    pub fn condition_for_retry(&self, version: Option<u64>) -> Option<When> {
        // Versions only increase. Once the key's version is higher than all versions listed in `If-None-Match`, that
        // header holds whatever other clients write, so the next attempt need not compare versions for it.
        let is_past =
            matches!(&self.if_none_match, Some(EtagList::Versions(unwanted)) if unwanted.last().copied() < version);
        self.failure_status(version).is_none().then(|| match self.if_match {
            None if is_past => When::Always,
            Some(EtagList::Any) if is_past => When::Present,
            _ => version.map_or(When::Absent, When::Version),
        })
    }
}

impl EtagList {
    /// Parses the header `name`, treating repeated headers as one list. Compressing proxies turn our ETags into weak
    /// ones, which count for `If-None-Match` but not for `If-Match`.
    fn from_header(headers: &HeaderMap, name: &HeaderName) -> Result<Option<EtagList>, ApiError> {
        if !headers.contains_key(name) {
            return Ok(None);
        }
        let lines = headers.get_all(name);
        if lines.iter().all(|line| line == "*") {
            return Ok(Some(EtagList::Any));
        }
        let mut versions = BTreeSet::new();
        for line in lines {
            let reason =
                || format!("{name}: {line:?} is not an ETag; expected * or quoted ETags, as returned by a read");
            let tags = parse_etags(line.as_bytes()).ok_or_else(|| ApiError::bad_request("", reason()))?;
            let comparable = tags.into_iter().filter(|(is_weak, _)| !is_weak || name == header::IF_NONE_MATCH);
            versions.extend(comparable.filter_map(|(_, tag)| parse_etag_version(tag)));
        }
        Ok(Some(EtagList::Versions(versions)))
    }
}

/// Parses a list of ETags into pairs of "is weak" and the unquoted text, which may contain commas. Returns `None` if
/// the list is empty or malformed.
fn parse_etags(mut rest: &[u8]) -> Option<Vec<(bool, &[u8])>> {
    let mut tags = Vec::new();
    while let Some(start) = rest.iter().position(|byte| !b", \t".contains(byte)) {
        let weak = rest[start..].strip_prefix(b"W/");
        let quoted = weak.unwrap_or(&rest[start..]).strip_prefix(b"\"")?;
        let end = quoted.iter().position(|byte| *byte == b'"')?;
        tags.push((weak.is_some(), &quoted[..end]));
        rest =
            Some(quoted[end + 1..].trim_ascii_start()).filter(|rest| rest.first().is_none_or(|byte| *byte == b','))?;
    }
    (!tags.is_empty()).then_some(tags)
}

/// Parses the text of an ETag as a version. ETags are compared as strings, so `"017"` does not match version 17.
fn parse_etag_version(tag: &[u8]) -> Option<u64> {
    str::from_utf8(tag).ok()?.parse().ok().filter(|version: &u64| version.to_string().as_bytes() == tag)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(wanted: &[&str], unwanted: &[&str]) -> HeaderMap {
        let lines = |name: HeaderName, lines: &[&str]| {
            lines.iter().map(|line| (name.clone(), line.parse().unwrap())).collect::<Vec<_>>()
        };
        [lines(header::IF_MATCH, wanted), lines(header::IF_NONE_MATCH, unwanted)].concat().into_iter().collect()
    }

    #[test]
    fn a_read_checks_if_match_before_if_none_match() {
        let status = |wanted: &[&str], unwanted: &[&str]| {
            let instead = Conditions::for_read(&headers(wanted, unwanted)).unwrap().failure_status(Some(17));
            instead.map_or(200, |status| status.as_u16())
        };
        for lines in [&["\"17\""][..], &["*"], &["\"3\",\"17\""], &["\"3\"", "\"17\""], &[", \"a,b\" ,, \"17\","]] {
            assert_eq!([status(lines, &[]), status(&[], lines), status(lines, lines)], [200, 304, 304], "{lines:?}");
        }
        for line in ["\"1\"", "\"017\"", "\"+17\"", "\"\"", "\"a\", \"1,17\""] {
            assert_eq!(
                [status(&[line], &[]), status(&[], &[line]), status(&[line], &["*"])],
                [412, 200, 412],
                "{line}"
            );
        }
        assert_eq!([status(&["W/\"17\""], &[]), status(&[], &["W/\"17\""]), status(&[], &["17"])], [412, 304, 200]);
    }

    #[test]
    fn a_write_with_a_malformed_condition_is_refused() {
        for line in ["17", "", ",", "\"17", "\"1\" \"2\"", "w/\"17\"", "*, \"17\"", "\"17\"x"] {
            for headers in [headers(&[line], &[]), headers(&[], &[line])] {
                assert!(Conditions::for_write(&headers).unwrap_err().message.contains("is not an ETag"), "{line}");
            }
        }
        assert!(Conditions::for_write(&headers(&["*"], &["*"])).is_err());
    }

    /// A conditional write may take several attempts, and other clients may change the key in between. The test
    /// therefore lets each attempt find the key in a later state.
    #[test]
    fn a_write_succeeds_exactly_when_its_conditions_hold() {
        let forms: [&[&str]; 6] = [&[], &["*"], &["\"2\""], &["\"1\", \"3\""], &["\"2\", \"3\""], &["W/\"1\""]];
        let states = [None, Some(1), Some(2), None, Some(3), Some(4), None, Some(5)];
        let all = forms.iter().flat_map(|wanted| forms.map(|unwanted| headers(wanted, unwanted)));
        for conditions in all.filter_map(|headers| Conditions::for_write(&headers).ok()) {
            for (first, step) in (0..states.len()).flat_map(|first| (0..4).map(move |step| (first, step))) {
                let mut when = Some(conditions.initial_write_condition());
                for tries in 0.. {
                    let version = states[(first + tries * step).min(states.len() - 1)];
                    let is_done = when.unwrap().holds(version);
                    when = conditions.condition_for_retry(version);
                    if is_done || when.is_none() {
                        assert_eq!(
                            is_done,
                            conditions.failure_status(version).is_none(),
                            "{conditions:?} at {version:?}"
                        );
                        break;
                    }
                    assert!(tries < if step == 0 { 1 } else { states.len() }, "{conditions:?} at {version:?}");
                }
            }
        }
    }
}
