//! The state of one key, and the effect of each action on it, as `docs/api.md` and `docs/redis.md` describe them. It
//! shares no code with the product.

use std::{fmt, time::Duration};

use bytes::Bytes;
use matrixkv::wire::When;

use super::{
    call::{Action, Call, Claim, Ttl, TtlIf},
    time::{Expiry, Timing},
};
use crate::show;

/// The default of `[limits] value-bytes-max`.
const VALUE_BYTES_MAX: usize = 8 << 20;

/// The state of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub value: Option<Bytes>,
    pub expiry: Option<Expiry>,
    pub version: Version,
}

/// The version of a key, as far as responses have revealed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    /// The highest version that a response has shown.
    shown: u64,
    /// Whether the key still has that version. Otherwise it has a higher one.
    pub is_current: bool,
}

/// The outcome of an action.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    Unchanged,
    Written,
    Invalid,
}

impl Version {
    /// Returns whether a response may show version `number`, and records it as the current version.
    fn may_show(&mut self, number: u64) -> bool {
        let fits = if self.is_current { number == self.shown } else { number > self.shown };
        *self = Version { shown: number, is_current: true };
        fits
    }
}

/// Returns whether a response may show `shown` for a key with `version`. Either is `None` for a missing key.
pub(super) fn may_show(version: Option<&mut Version>, shown: Option<u64>) -> bool {
    match (version, shown) {
        (Some(version), Some(shown)) => version.may_show(shown),
        (version, shown) => version.is_none() && shown.is_none(),
    }
}

impl Key {
    /// Returns the possible outcomes of `action`. There are two if its condition depends on something that no response
    /// has revealed.
    pub fn act(&self, action: &Action, moment: &Moment) -> Vec<(Key, Effect)> {
        let old = self.value.clone().unwrap_or_default();
        let keeping_ttl = |value: Option<Vec<u8>>| match value {
            Some(value) => vec![(Key { value: Some(value.into()), ..self.clone() }, Effect::Written)],
            None => vec![(self.clone(), Effect::Invalid)],
        };
        let (holds, value, ttl) = match action {
            Action::IfValue(expected, action) if self.value.as_ref() == Some(expected) => {
                return self.act(action, moment);
            }
            Action::Read | Action::IfValue(..) => return vec![(self.clone(), Effect::Unchanged)],
            Action::SetRange(_, part) if part.is_empty() => return vec![(self.clone(), Effect::Unchanged)],
            Action::SetRange(at, part) => return keeping_ttl(overwritten(&old, *at, part)),
            Action::Append(tail) => return keeping_ttl(Some([&old[..], tail].concat())),
            Action::Add(by) => {
                return keeping_ttl(self.number::<i64>().and_then(|old| old.checked_add(*by)).map(digits));
            }
            Action::AddFloat(by) => return keeping_ttl(sum_of_quarters(self.value.as_deref().unwrap_or(b"0"), *by)),
            Action::Put(value, when, ttl) => (self.meets(*when), Some(value.clone()), *ttl),
            Action::Remove(when) => (self.meets(*when), None, Ttl::Over),
            Action::Expire(ttl, condition) => (self.takes_ttl(*ttl, *condition, moment), self.value.clone(), *ttl),
        };
        let (value, expiry) = match ttl {
            Ttl::Keep => (value, self.expiry),
            Ttl::Forever => (value, None),
            Ttl::For(_) | Ttl::Until(..) => {
                (value, Some(Expiry { answered: moment.call.received, ..moment.expiry(ttl) }))
            }
            Ttl::Over => (None, None),
        };
        let written = (holds != Some(false)).then(|| (Key { value, expiry, ..self.clone() }, Effect::Written));
        let unchanged = (holds != Some(true)).then(|| (self.clone(), Effect::Unchanged));
        written.into_iter().chain(unchanged).collect()
    }

    /// Parses the value as a number. A missing key counts as 0.
    fn number<N: std::str::FromStr>(&self) -> Option<N> {
        str::from_utf8(self.value.as_deref().unwrap_or(b"0")).ok()?.parse().ok()
    }

    /// Returns whether the condition holds, or `None` if the model cannot tell.
    fn meets(&self, when: When) -> Option<bool> {
        let Version { shown, is_current } = self.version;
        match when {
            When::Always => Some(true),
            When::Absent => Some(self.value.is_none()),
            When::Present => Some(self.value.is_some()),
            When::Version(number) if self.value.is_some() && !is_current && number > shown => None,
            When::Version(number) => Some(self.value.is_some() && is_current && number == shown),
        }
    }

    /// Returns whether the key accepts the new TTL, or `None` if the model cannot tell.
    fn takes_ttl(&self, ttl: Ttl, condition: TtlIf, moment: &Moment) -> Option<bool> {
        let Some(expiry) = self.expiry else {
            let takes = matches!(condition, TtlIf::Always | TtlIf::Unlimited | TtlIf::Shorter);
            return Some(takes && self.value.is_some());
        };
        let new = moment.expiry(ttl);
        let (old_least, old_most) = moment.left(expiry);
        let (new_least, new_most) = moment.left(new);
        let is_longer = if new_least > old_most { Some(true) } else { (new_most < old_least).then_some(false) };
        // Two absolute expiry times from clients are compared directly, whatever the clocks of their nodes showed.
        let (is_longer, is_shorter) = match new.named_end.zip(expiry.named_end) {
            Some((new, old)) => (Some(new > old), Some(new < old)),
            None => (is_longer, is_longer.map(|is_longer| !is_longer)),
        };
        match condition {
            TtlIf::Always | TtlIf::Limited => Some(true),
            TtlIf::Unlimited => Some(false),
            TtlIf::Longer => is_longer,
            TtlIf::Shorter | TtlIf::LimitedAndShorter => is_shorter,
        }
    }
}

/// A call that takes effect at some time up to `until`.
pub(super) struct Moment<'a> {
    pub call: &'a Call,
    pub timing: &'a Timing,
    pub until: Duration,
}

impl Moment<'_> {
    /// Returns the TTL that the call sets, without the time of its response.
    fn expiry(&self, ttl: Ttl) -> Expiry {
        let (duration, named_end) = match ttl {
            Ttl::For(duration) => (duration, None),
            Ttl::Until(duration, end) => (duration, Some(end)),
            Ttl::Keep | Ttl::Forever | Ttl::Over => (Duration::ZERO, None),
        };
        Expiry { ttl: duration, asked: self.call.sent, answered: None, named_end }
    }

    /// Returns the lower and upper bound of the remaining TTL.
    fn left(&self, expiry: Expiry) -> (Duration, Duration) {
        (self.timing.least_left(expiry, self.until), self.timing.most_left(expiry, self.call.sent))
    }

    pub fn holds(&self, claim: &Claim, before: &Key, after: &Key, effect: Effect) -> bool {
        match claim {
            Claim::Invalid => effect == Effect::Invalid,
            _ if effect == Effect::Invalid => false,
            Claim::Found(value) => before.value == *value,
            Claim::Part(from, to, bytes) => part(before.value.as_deref().unwrap_or_default(), *from, *to) == bytes,
            Claim::Exists(is_there) => before.value.is_some() == *is_there,
            Claim::Left(None) => before.expiry.is_none(),
            Claim::Left(Some(millis)) => before.expiry.map(|expiry| self.left(expiry)).is_some_and(|(least, most)| {
                least.as_millis() as u64 <= *millis.end() && *millis.start() <= most.as_millis() as u64
            }),
            Claim::Ends(end, left) => match before.expiry.and_then(|expiry| expiry.named_end) {
                Some(named) => end.contains(&named),
                None => left.is_some() && self.holds(&Claim::Left(left.clone()), before, after, effect),
            },
            Claim::Done(is_done) => (effect == Effect::Written) == *is_done,
            Claim::Leaves(value) => after.value.as_ref() == Some(value),
            Claim::Length(length) => after.value.as_ref().map_or(0, Bytes::len) == *length,
            // These depend on other steps, so the state checks them.
            Claim::Version(_) | Claim::ExistsUnlikePrevious => true,
        }
    }
}

fn digits(number: impl ToString) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// Returns the exact sum of the decimal `old` and `by`, both multiples of 0.25, or `None` if `old` is not a number.
fn sum_of_quarters(old: &[u8], by: f64) -> Option<Vec<u8>> {
    let old = str::from_utf8(old).ok().filter(|old| !old.is_empty())?;
    let (whole, fraction) = old.split_once('.').unwrap_or((old, ""));
    let hundredths = format!("{whole}{fraction:0<2}").parse::<i128>().ok()? + (by * 100.0) as i128;
    let text =
        format!("{}{}.{:02}", if hundredths < 0 { "-" } else { "" }, hundredths.abs() / 100, hundredths.abs() % 100);
    Some(text.trim_end_matches('0').trim_end_matches('.').into())
}

/// Returns `old` with `part` written at offset `at`, or `None` if the value would be too long.
fn overwritten(old: &[u8], at: usize, part: &[u8]) -> Option<Vec<u8>> {
    let end = Some(at + part.len()).filter(|end| *end <= VALUE_BYTES_MAX)?;
    let before = old.iter().copied().chain(std::iter::repeat(0)).take(at);
    Some(before.chain(part.iter().copied()).chain(old.iter().copied().skip(end)).collect())
}

/// Returns the bytes from `from` to `to`, both inclusive. Negative offsets count from the end.
fn part(value: &[u8], from: i64, to: i64) -> &[u8] {
    let place = |at: i64| if at < 0 { value.len().saturating_sub(at.unsigned_abs() as usize) } else { at as usize };
    value.get(place(from)..value.len().min(place(to) + 1)).unwrap_or_default()
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(value) = &self.value else { return f.write_str("missing") };
        let above = if self.version.is_current { "" } else { "above " };
        write!(f, "{} (version {above}{}", show::bytes(value), self.version.shown)?;
        match self.expiry {
            Some(Expiry { ttl, asked, .. }) => {
                write!(f, ", TTL {} from {})", show::time(ttl), show::time(asked))
            }
            None => f.write_str(")"),
        }
    }
}
